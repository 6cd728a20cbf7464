//! The service Auth: logins, and the administration of users and roles.
//!
//! A user has roles, and a role has permissions on ranges of keys. All of them are part of the replicated store, which
//! also decides who may read or change them. So most calls here only translate their request to a `UserChange` or a
//! `UserQuery`.
//!
//! Permissions need more work. The store has keys of several types, but etcd's clients see only those of type bytes. So
//! they see only that part of a permission.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use raft_kv::store::{KeyRange, QueryReply};
use raft_kv::users::{Access, PasswordHash, Permission, UserChange, UserError, UserQuery, UserReply};
use tonic::Status;

use super::kv::{key_bytes, key_prefix, key_range};
use super::messages::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, HeaderResponse, KeyPermission, NameRequest,
    PermissionType, ResponseHeader, RoleGetResponse, RoleGrantRequest, RoleRequest, RoleRevokeRequest, RolesResponse,
    UserAddRequest, UserGrantRequest, UserPasswordRequest, UserRevokeRequest, UsersResponse,
};
use super::{Handler, error};
use crate::local::login::LoginSource;
use crate::local::{Consistency, unexpected_reply};

impl Handler {
    /// Checks a password, and returns the token that the client sends with its later calls.
    pub(super) async fn authenticate(&self, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
        let connection = &self.memory.connection;
        let source = LoginSource { connection: connection.id, ip: connection.ip() };
        let login = self.store.log_in(&request.name, request.password.as_bytes(), source).await;
        // Go's client logs in again before it resumes a watch, and treats an error here like one of that watch.
        let token = login.map_err(|cause| error::resumable(cause.into()))?;
        // The connection now leaves the small budget for unauthenticated clients.
        connection.count_as_client();
        Ok(AuthenticateResponse { header: self.current_header().await?, token })
    }

    pub(super) async fn auth_status(&self, (): ()) -> Result<AuthStatusResponse, Status> {
        let UserReply::Status { is_enabled, revision } = self.query_users(UserQuery::Status).await? else {
            return Err(unexpected_reply().into());
        };
        Ok(AuthStatusResponse { header: self.current_header().await?, enabled: is_enabled, auth_revision: revision })
    }

    pub(super) async fn auth_enable(&self, (): ()) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::Enable).await
    }

    pub(super) async fn auth_disable(&self, (): ()) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::Disable).await
    }

    pub(super) async fn user_add(&self, request: UserAddRequest) -> Result<HeaderResponse, Status> {
        let password = match request.options {
            Some(options) if options.no_password => None,
            _ => self.new_password(&request.password, &request.hashed_password).await?,
        };
        self.change_users(UserChange::AddUser { user: request.name, password }).await
    }

    pub(super) async fn user_password(&self, request: UserPasswordRequest) -> Result<HeaderResponse, Status> {
        let password = self.new_password(&request.password, &request.hashed_password).await?;
        self.change_users(UserChange::SetPassword { user: request.name, password }).await
    }

    pub(super) async fn user_delete(&self, request: NameRequest) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::DeleteUser { user: request.name }).await
    }

    pub(super) async fn user_grant(&self, request: UserGrantRequest) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::GrantRole { user: request.user, role: request.role }).await
    }

    pub(super) async fn user_revoke(&self, request: UserRevokeRequest) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::RevokeRole { user: request.name, role: request.role }).await
    }

    pub(super) async fn user_get(&self, request: NameRequest) -> Result<RolesResponse, Status> {
        let roles = self.names(UserQuery::User { user: request.name }).await?;
        Ok(RolesResponse { header: self.current_header().await?, roles })
    }

    pub(super) async fn user_list(&self, (): ()) -> Result<UsersResponse, Status> {
        let users = self.names(UserQuery::Users).await?;
        Ok(UsersResponse { header: self.current_header().await?, users })
    }

    pub(super) async fn role_add(&self, request: NameRequest) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::AddRole { role: request.name }).await
    }

    pub(super) async fn role_delete(&self, request: RoleRequest) -> Result<HeaderResponse, Status> {
        self.change_users(UserChange::DeleteRole { role: request.role }).await
    }

    pub(super) async fn role_grant(&self, request: RoleGrantRequest) -> Result<HeaderResponse, Status> {
        let mut permission = request.perm.ok_or_else(|| error::invalid("permission not given"))?.translate()?;
        permission.keys = self.stored_range(&request.name, permission.keys).await?;
        self.change_users(UserChange::GrantPermission { role: request.name, permission }).await
    }

    pub(super) async fn role_revoke(&self, request: RoleRevokeRequest) -> Result<HeaderResponse, Status> {
        let keys =
            self.stored_range(&request.role, KeyRange::of_etcd_permission(&request.key, &request.range_end)).await?;
        self.change_users(UserChange::RevokePermission { role: request.role, keys }).await
    }

    /// Lists the permissions of a role. Omits those that cover no key of type bytes.
    pub(super) async fn role_get(&self, request: RoleRequest) -> Result<RoleGetResponse, Status> {
        let perm = self.permissions(request.role).await?.iter().filter_map(KeyPermission::of).collect();
        Ok(RoleGetResponse { header: self.current_header().await?, perm })
    }

    pub(super) async fn role_list(&self, (): ()) -> Result<RolesResponse, Status> {
        let roles = self.names(UserQuery::Roles).await?;
        Ok(RolesResponse { header: self.current_header().await?, roles })
    }

    /// Returns the hash to store for a new password. The client sends either the `password`, or `hashed`, a bcrypt hash
    /// in base64. If both are empty, the result is `None`, and the user cannot log in.
    async fn new_password(&self, password: &str, hashed: &str) -> Result<Option<PasswordHash>, Status> {
        if password.len() > PasswordHash::BYTES_MAX {
            // This is the error of etcd, which passes on that of its library.
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        if !password.is_empty() {
            return Ok(Some(self.store.hash_password(password.as_bytes()).await?));
        }
        if hashed.is_empty() {
            return Ok(None);
        }
        let hash = STANDARD.decode(hashed).ok().and_then(|text| PasswordHash::from_bcrypt(&text, rand::random()));
        hash.map(Some).ok_or_else(|| Status::invalid_argument("hashedPassword must be a bcrypt hash in base64"))
    }

    /// Returns the range of the role's permission that RoleGet shows as `requested`, or `requested` itself if there is
    /// none.
    ///
    /// The stored range may also cover keys of other types. A client can only name the bounds that it sees, so its
    /// grant or revocation would otherwise miss that permission.
    async fn stored_range(&self, role: &str, requested: KeyRange) -> Result<KeyRange, Status> {
        let is_requested = |permission: &Permission| {
            KeyPermission::of(permission)
                .is_some_and(|it| KeyRange::of_etcd_permission(&it.key, &it.range_end) == requested)
        };
        let granted = self.permissions(role.into()).await?.into_iter().find(is_requested);
        Ok(granted.map_or(requested, |permission| permission.keys))
    }

    /// Applies a change of users or roles through the log.
    async fn change_users(&self, change: UserChange) -> Result<HeaderResponse, Status> {
        Ok(HeaderResponse { header: self.header(self.apply(change.into()).await?) })
    }

    /// Runs a query whose reply is a list of users or roles.
    async fn names(&self, query: UserQuery) -> Result<Vec<String>, Status> {
        let UserReply::Names(names) = self.query_users(query).await? else { return Err(unexpected_reply().into()) };
        Ok(names)
    }

    async fn permissions(&self, role: String) -> Result<Vec<Permission>, Status> {
        let UserReply::Permissions(permissions) = self.query_users(UserQuery::Role { role }).await? else {
            return Err(unexpected_reply().into());
        };
        Ok(permissions)
    }

    async fn query_users(&self, query: UserQuery) -> Result<UserReply, Status> {
        let QueryReply::Users(reply) = self.store.query(&query.into(), Consistency::Linearizable).await? else {
            return Err(unexpected_reply().into());
        };
        Ok(*reply)
    }

    /// Returns a header with the current revision of this server.
    async fn current_header(&self) -> Result<Option<ResponseHeader>, Status> {
        Ok(self.header(self.store.status(Consistency::Local).await?.revision))
    }
}

impl KeyPermission {
    /// Returns the part of a permission that covers keys of type bytes, or `None` if it covers none.
    fn of(Permission { keys, access }: &Permission) -> Option<Self> {
        let visible = key_prefix(b"");
        // etcd has no empty key, so its smallest key is a zero byte.
        let start = keys.start.clone().max(key_range(&[0], b"").start);
        // An empty `range_end` means one key, and a zero byte means no end.
        let range_end = match &keys.end {
            _ if keys.single().is_some() => Bytes::new(),
            Some(end) if visible.contains(end) => key_bytes(end),
            _ => Bytes::from_static(&[0]),
        };
        let kind = match access {
            Access::Read => PermissionType::Read,
            Access::Write => PermissionType::Write,
            Access::ReadWrite => PermissionType::ReadWrite,
        };
        let covers_visible_key = visible.contains(&start) && keys.contains(&start);
        if covers_visible_key { Some(Self { kind: kind as i32, key: key_bytes(&start), range_end }) } else { None }
    }

    /// Checks this permission of etcd, and translates it to one of the store.
    fn translate(&self) -> Result<Permission, Status> {
        let access = match PermissionType::try_from(self.kind) {
            _ if self.key.is_empty() => return Err(error::of_user(UserError::EmptyRange)),
            Ok(PermissionType::Read) => Access::Read,
            Ok(PermissionType::Write) => Access::Write,
            Ok(PermissionType::ReadWrite) => Access::ReadWrite,
            Err(_) => return Err(Status::invalid_argument("the permission has an unknown type")),
        };
        Ok(Permission { keys: KeyRange::of_etcd_permission(&self.key, &self.range_end), access })
    }
}
