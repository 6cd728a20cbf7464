//! The table of all calls of the etcd port: the paths of each, the function that serves it, and its *guard*, which is
//! the check of the user before that function runs.
//!
//! A macro turns the table into the list `ROUTES` and into `Handler::route`, which `Handler::handle` calls. So no call
//! can be added without a guard.

use raft_kv::internals::Right;
use tonic::Status;

use super::call::Call;
use super::{Handler, error};
use crate::local::{Consistency, LocalError};

/// A call of etcd's API.
#[derive(Debug)]
pub struct Route {
    /// The path in gRPC.
    pub method: &'static str,
    /// The paths in the gateway, after `/v3/`.
    pub json_paths: &'static [&'static str],
    pub(super) guard: Guard,
}

/// The protection of a call while users are on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    /// It needs no user, because it reveals no key and changes nothing.
    Open,
    /// It consists of operations, queries and watches, which the store checks.
    Store,
    /// It needs the role root.
    Root,
    /// It needs the role root in the state of this server, so that it works without a leader.
    LocalRoot,
}

/// Defines `ROUTES`, and one function per block of rows. The function passes the guard of a method, and then evaluates
/// its result. For any other method, it evaluates the expression after `else`.
///
/// A row is `guard method [paths in the gateway] => result`.
macro_rules! routes {
    ($self:ident, $call:ident, $($function:ident {
        $($guard:ident $method:literal $paths:tt => $serve:expr,)+
    } else |$other:ident| $fallback:expr,)+) => {
        /// All calls that the server has.
        pub const ROUTES: &[Route] = &[$($(Route { method: $method, json_paths: &$paths, guard: Guard::$guard },)+)+];

        impl Handler {$(
            pub(super) async fn $function(&$self, method: &str, $call: &mut Call) -> Result<(), Status> {
                match method {
                    $($method => {
                        $self.pass(Guard::$guard).await?;
                        $serve
                    })+
                    $other => $fallback,
                }
            }
        )+}
    };
}

// The future of `route` has room for the state of its largest call. So it has only Range and Put, and the rarer calls
// are boxed.
routes! {
    self, call,
    route {
        Store "/etcdserverpb.KV/Range" ["kv/range"] => self.unary(call, Self::range).await,
        Store "/etcdserverpb.KV/Put" ["kv/put"] => self.unary(call, Self::put).await,
    } else |method| Box::pin(self.route_rarer(method, call)).await,
    route_rarer {
        Store "/etcdserverpb.KV/DeleteRange" ["kv/deleterange"] => self.unary(call, Self::delete_range).await,
        Store "/etcdserverpb.KV/Txn" ["kv/txn"] => self.unary(call, Self::txn).await,
        Store "/etcdserverpb.KV/Compact" ["kv/compaction"] => self.unary(call, Self::compact).await,
        Store "/etcdserverpb.Watch/Watch" ["watch"] => self.while_available(self.until_stop(self.watch(call))).await,
        Store "/etcdserverpb.Lease/LeaseGrant" ["lease/grant"] => self.unary(call, Self::grant).await,
        Store "/etcdserverpb.Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"] => self.unary(call, Self::revoke).await,
        Store "/etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"] => self.while_available(self.keep_alive(call)).await,
        Store "/etcdserverpb.Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"] => self.unary(call, Self::time_to_live).await,
        Store "/etcdserverpb.Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"] => self.unary(call, Self::leases).await,
        Open "/etcdserverpb.Cluster/MemberList" ["cluster/member/list"] => self.unary(call, Self::member_list).await,
        Root "/etcdserverpb.Cluster/MemberAdd" ["cluster/member/add"] => self.unary(call, Self::member_add).await,
        Root "/etcdserverpb.Cluster/MemberUpdate" ["cluster/member/update"] => Err(error::needs_our_client()),
        Root "/etcdserverpb.Cluster/MemberPromote" ["cluster/member/promote"] => self.unary(call, Self::member_promote).await,
        Root "/etcdserverpb.Cluster/MemberRemove" ["cluster/member/remove"] => self.unary(call, Self::member_remove).await,
        Root "/etcdserverpb.Maintenance/MoveLeader" ["maintenance/transfer-leadership"] => self.unary(call, Self::move_leader).await,
        LocalRoot "/etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"] => self.unary(call, Self::defragment).await,
        LocalRoot "/etcdserverpb.Maintenance/Hash" ["maintenance/hash"] => self.unary(call, Self::hash).await,
        LocalRoot "/etcdserverpb.Maintenance/HashKV" ["maintenance/hashkv"] => self.unary(call, Self::hash).await,
        LocalRoot "/etcdserverpb.Maintenance/Snapshot" ["maintenance/snapshot"] => self.until_stop(self.snapshot(call)).await,
        Open "/etcdserverpb.Maintenance/Status" ["maintenance/status"] => self.unary(call, Self::status).await,
        Open "/etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"] => self.unary(call, Self::alarm).await,
        Open "/grpc.health.v1.Health/Check" [] => self.unary(call, Self::check_health).await,
        Open "/grpc.health.v1.Health/Watch" [] => self.until_stop(self.watch_health(call)).await,
        Store "/v3lockpb.Lock/Lock" ["lock/lock"] => self.unary(call, Self::lock).await,
        Store "/v3lockpb.Lock/Unlock" ["lock/unlock"] => self.unary(call, Self::unlock).await,
        Store "/v3electionpb.Election/Campaign" ["election/campaign"] => self.unary(call, Self::campaign).await,
        Store "/v3electionpb.Election/Proclaim" ["election/proclaim"] => self.unary(call, Self::proclaim).await,
        Store "/v3electionpb.Election/Leader" ["election/leader"] => self.unary(call, Self::leader).await,
        Store "/v3electionpb.Election/Observe" ["election/observe"] => self.while_available(self.until_stop(self.observe(call))).await,
        Store "/v3electionpb.Election/Resign" ["election/resign"] => self.unary(call, Self::resign).await,
        Open "/etcdserverpb.Auth/Authenticate" ["auth/authenticate"] => self.unary(call, Self::authenticate).await,
        Open "/etcdserverpb.Auth/AuthStatus" ["auth/status"] => self.unary(call, Self::auth_status).await,
        Store "/etcdserverpb.Auth/AuthEnable" ["auth/enable"] => self.unary(call, Self::auth_enable).await,
        Store "/etcdserverpb.Auth/AuthDisable" ["auth/disable"] => self.unary(call, Self::auth_disable).await,
        Store "/etcdserverpb.Auth/UserAdd" ["auth/user/add"] => self.unary(call, Self::user_add).await,
        Store "/etcdserverpb.Auth/UserGet" ["auth/user/get"] => self.unary(call, Self::user_get).await,
        Store "/etcdserverpb.Auth/UserList" ["auth/user/list"] => self.unary(call, Self::user_list).await,
        Store "/etcdserverpb.Auth/UserDelete" ["auth/user/delete"] => self.unary(call, Self::user_delete).await,
        Store "/etcdserverpb.Auth/UserChangePassword" ["auth/user/changepw"] => self.unary(call, Self::user_password).await,
        Store "/etcdserverpb.Auth/UserGrantRole" ["auth/user/grant"] => self.unary(call, Self::user_grant).await,
        Store "/etcdserverpb.Auth/UserRevokeRole" ["auth/user/revoke"] => self.unary(call, Self::user_revoke).await,
        Store "/etcdserverpb.Auth/RoleAdd" ["auth/role/add"] => self.unary(call, Self::role_add).await,
        Store "/etcdserverpb.Auth/RoleGet" ["auth/role/get"] => self.unary(call, Self::role_get).await,
        Store "/etcdserverpb.Auth/RoleList" ["auth/role/list"] => self.unary(call, Self::role_list).await,
        Store "/etcdserverpb.Auth/RoleDelete" ["auth/role/delete"] => self.unary(call, Self::role_delete).await,
        Store "/etcdserverpb.Auth/RoleGrantPermission" ["auth/role/grant"] => self.unary(call, Self::role_grant).await,
        Store "/etcdserverpb.Auth/RoleRevokePermission" ["auth/role/revoke"] => self.unary(call, Self::role_revoke).await,
    } else |method| Err(error::unimplemented(method)),
}

impl Route {
    /// Finds the call for a path of the gateway.
    pub(super) fn of_json_path(path: &str) -> Option<&'static Self> {
        let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
        ROUTES.iter().find(|route| route.json_paths.contains(&path))
    }
}

impl Handler {
    /// Takes the connection out of the small budget for unauthenticated clients if this call has a user, or needs none.
    pub(super) async fn recognize(&self, guard: Guard) {
        let connection = &self.memory.connection;
        // The check reads the state. An open call, such as a probe, must not wait for that.
        if !connection.is_unauthenticated() || guard == Guard::Open {
            return;
        }
        let lacks_user = Box::pin(self.store.is_unauthenticated()).await;
        if !lacks_user {
            connection.count_as_client();
        }
    }

    /// Fails unless this call from a web page has a valid token.
    ///
    /// Any site can make a browser send calls to any address, including the loopback address, and the browser may add
    /// its client certificate by itself. Only a token shows that the page was meant to have access.
    pub(super) async fn admit_web_page(&self) -> Result<(), Status> {
        match self.store.check_token().await {
            Err(LocalError::Store(_)) => Err(Status::permission_denied(
                "a call with an Origin header needs a valid token, because any web page could have sent it",
            )),
            checked => Ok(checked?),
        }
    }

    /// Fails unless the user of this call satisfies the guard.
    async fn pass(&self, guard: Guard) -> Result<(), Status> {
        self.recognize(guard).await;
        let consistency = match guard {
            Guard::Open | Guard::Store => return Ok(()),
            Guard::Root => Consistency::Linearizable,
            Guard::LocalRoot => Consistency::Local,
        };
        Ok(Box::pin(self.store.authorize(Right::Root, consistency)).await?)
    }
}
