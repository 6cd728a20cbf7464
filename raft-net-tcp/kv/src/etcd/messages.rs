//! The messages of etcd's API, as far as this server uses them.
//!
//! etcd defines and documents them in `rpc.proto`, `kv.proto`, `auth.proto`, `v3lock.proto` and `v3election.proto`.
//! They are declared by hand here, so that the build needs no `protoc`. One declaration gives a message both of its
//! encodings: protobuf for gRPC, and JSON for the gateway (`json.rs`). The tags and the names in JSON must match those
//! of etcd.
//!
//! The members of a `oneof` are separate fields, which have the same encodings. A request without fields is `()`. Calls
//! with the same fields share a message, such as `HeaderResponse`.

use bytes::Bytes;
use serde_json::Value;

use super::json::{Json, Names, ObjectReader, ObjectWriter};

/// Declares a struct per message, and implements `prost::Message` and `Json` for it.
///
/// A field is `tag name [as "name in JSON"]: type = (attribute of prost) [in enumeration]`.
macro_rules! messages {
    ($($name:ident {
        $($tag:tt $field:ident $(as $json:literal)?: $type:ty = ($($kind:tt)+) $(in $names:ident)?,)+
    })+) => {$(
        #[derive(Clone, PartialEq, Eq, prost::Message)]
        pub struct $name {
            $(#[prost($($kind)+, tag = $tag)] pub $field: $type,)+
        }

        impl Json for $name {
            fn write(&self, _: Names, out: &mut Vec<u8>) {
                let mut object = ObjectWriter::new(out);
                $(object.field(first!($($json,)? stringify!($field)), &self.$field, first!($($names::NAMES,)? &[]));)+
                object.end();
            }

            fn read(value: Value, _: Names) -> Result<Self, String> {
                let mut object = ObjectReader::new(value)?;
                Ok(Self { $($field: object.field(first!($($json,)? stringify!($field)), first!($($names::NAMES,)? &[]))?,)+ })
            }
        }
    )+};
}

/// Expands to its first argument. With an optional argument in front, the second one is the default.
macro_rules! first {
    ($first:expr $(, $second:expr)?) => {
        $first
    };
}

/// Declares enumerations. A variant is `number name "name in JSON"`. The numbers must count from 0, because they are
/// the positions in `NAMES`.
macro_rules! enumerations {
    ($($name:ident { $($number:tt $variant:ident $json:literal),+ })+) => {$(
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum $name {
            $($variant = $number),+
        }

        impl $name {
            const NAMES: Names = &[$($json),+];
        }
    )+};
}

enumerations! {
    SortOrder { 0 Unsorted "NONE", 1 Ascend "ASCEND", 2 Descend "DESCEND" }
    SortTarget { 0 Key "KEY", 1 Version "VERSION", 2 Create "CREATE", 3 Mod "MOD", 4 Value "VALUE" }
    CompareResult { 0 Equal "EQUAL", 1 Greater "GREATER", 2 Less "LESS", 3 NotEqual "NOT_EQUAL" }
    CompareTarget { 0 Version "VERSION", 1 Create "CREATE", 2 Mod "MOD", 3 Value "VALUE", 4 Lease "LEASE" }
    EventType { 0 Put "PUT", 1 Delete "DELETE" }
    WatchFilter { 0 NoPut "NOPUT", 1 NoDelete "NODELETE" }
    PermissionType { 0 Read "READ", 1 Write "WRITE", 2 ReadWrite "READWRITE" }
    AlarmAction { 0 Get "GET", 1 Activate "ACTIVATE", 2 Deactivate "DEACTIVATE" }
    AlarmType { 0 Any "NONE", 1 NoSpace "NOSPACE", 2 Corrupt "CORRUPT" }
}

mod auth;

pub use auth::*;

// The service KV.
messages! {
    ResponseHeader {
        1 cluster_id: u64 = (uint64),
        2 member_id: u64 = (uint64),
        3 revision: i64 = (int64),
        4 raft_term: u64 = (uint64),
    }
    HeaderResponse {
        1 header: Option<ResponseHeader> = (message, optional),
    }
    KeyValue {
        1 key: Bytes = (bytes = "bytes"),
        2 create_revision: i64 = (int64),
        3 mod_revision: i64 = (int64),
        4 version: i64 = (int64),
        5 value: Bytes = (bytes = "bytes"),
        6 lease: i64 = (int64),
    }
    RangeRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 limit: i64 = (int64),
        4 revision: i64 = (int64),
        5 sort_order: i32 = (int32) in SortOrder,
        6 sort_target: i32 = (int32) in SortTarget,
        7 serializable: bool = (bool),
        8 keys_only: bool = (bool),
        9 count_only: bool = (bool),
        10 min_mod_revision: i64 = (int64),
        11 max_mod_revision: i64 = (int64),
        12 min_create_revision: i64 = (int64),
        13 max_create_revision: i64 = (int64),
    }
    RangeResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 kvs: Vec<KeyValue> = (message, repeated),
        3 more: bool = (bool),
        4 count: i64 = (int64),
    }
    PutRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 value: Bytes = (bytes = "bytes"),
        3 lease: i64 = (int64),
        4 prev_kv: bool = (bool),
        5 ignore_value: bool = (bool),
        6 ignore_lease: bool = (bool),
    }
    PutResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 prev_kv: Option<KeyValue> = (message, optional),
    }
    DeleteRangeRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 prev_kv: bool = (bool),
    }
    DeleteRangeResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 deleted: i64 = (int64),
        3 prev_kvs: Vec<KeyValue> = (message, repeated),
    }
    RequestOp {
        1 request_range: Option<RangeRequest> = (message, optional),
        2 request_put: Option<PutRequest> = (message, optional),
        3 request_delete_range: Option<DeleteRangeRequest> = (message, optional),
        4 request_txn: Option<TxnRequest> = (message, optional),
    }
    ResponseOp {
        1 response_range: Option<RangeResponse> = (message, optional),
        2 response_put: Option<PutResponse> = (message, optional),
        3 response_delete_range: Option<DeleteRangeResponse> = (message, optional),
        4 response_txn: Option<TxnResponse> = (message, optional),
    }
    Compare {
        1 result: i32 = (int32) in CompareResult,
        2 target: i32 = (int32) in CompareTarget,
        3 key: Bytes = (bytes = "bytes"),
        4 version: i64 = (int64),
        5 create_revision: i64 = (int64),
        6 mod_revision: i64 = (int64),
        7 value: Bytes = (bytes = "bytes"),
        8 lease: i64 = (int64),
        64 range_end: Bytes = (bytes = "bytes"),
    }
    TxnRequest {
        1 compare: Vec<Compare> = (message, repeated),
        2 success: Vec<RequestOp> = (message, repeated),
        3 failure: Vec<RequestOp> = (message, repeated),
    }
    TxnResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 succeeded: bool = (bool),
        3 responses: Vec<ResponseOp> = (message, repeated),
    }
    CompactionRequest {
        1 revision: i64 = (int64),
    }
}

// The service Watch.
messages! {
    WatchRequest {
        1 create_request: Option<WatchCreateRequest> = (message, optional),
        2 cancel_request: Option<WatchCancelRequest> = (message, optional),
        3 progress_request: Option<()> = (message, optional),
    }
    WatchCreateRequest {
        1 key: Bytes = (bytes = "bytes"),
        2 range_end: Bytes = (bytes = "bytes"),
        3 start_revision: i64 = (int64),
        4 progress_notify: bool = (bool),
        5 filters: Vec<i32> = (int32, repeated) in WatchFilter,
        6 prev_kv: bool = (bool),
        7 watch_id: i64 = (int64),
        8 fragment: bool = (bool),
    }
    WatchCancelRequest {
        1 watch_id: i64 = (int64),
    }
    WatchResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 watch_id: i64 = (int64),
        3 created: bool = (bool),
        4 canceled: bool = (bool),
        5 compact_revision: i64 = (int64),
        6 cancel_reason: String = (string),
        7 fragment: bool = (bool),
        11 events: Vec<Event> = (message, repeated),
    }
    Event {
        1 kind as "type": i32 = (int32) in EventType,
        2 kv: Option<KeyValue> = (message, optional),
        3 prev_kv: Option<KeyValue> = (message, optional),
    }
}

// The service Lease.
messages! {
    LeaseGrantRequest {
        1 ttl as "TTL": i64 = (int64),
        2 id as "ID": i64 = (int64),
    }
    LeaseRef {
        1 id as "ID": i64 = (int64),
    }
    LeaseResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 id as "ID": i64 = (int64),
        3 ttl as "TTL": i64 = (int64),
    }
    LeaseTimeToLiveRequest {
        1 id as "ID": i64 = (int64),
        2 keys: bool = (bool),
    }
    LeaseTimeToLiveResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 id as "ID": i64 = (int64),
        3 ttl as "TTL": i64 = (int64),
        4 granted_ttl as "grantedTTL": i64 = (int64),
        5 keys: Vec<Bytes> = (bytes = "bytes", repeated),
    }
    LeaseLeasesResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 leases: Vec<LeaseRef> = (message, repeated),
    }
}

// The services Lock and Election. A request for a lock is a `CampaignRequest` without a value.
messages! {
    LockResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 key: Bytes = (bytes = "bytes"),
    }
    UnlockRequest {
        1 key: Bytes = (bytes = "bytes"),
    }
    CampaignRequest {
        1 name: Bytes = (bytes = "bytes"),
        2 lease: i64 = (int64),
        3 value: Bytes = (bytes = "bytes"),
    }
    CampaignResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 leader: Option<LeaderKey> = (message, optional),
    }
    LeaderKey {
        1 name: Bytes = (bytes = "bytes"),
        2 key: Bytes = (bytes = "bytes"),
        3 rev: i64 = (int64),
        4 lease: i64 = (int64),
    }
    LeaderRequest {
        1 name: Bytes = (bytes = "bytes"),
    }
    LeaderResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 kv: Option<KeyValue> = (message, optional),
    }
    ProclaimRequest {
        1 leader: Option<LeaderKey> = (message, optional),
        2 value: Bytes = (bytes = "bytes"),
    }
    ResignRequest {
        1 leader: Option<LeaderKey> = (message, optional),
    }
}

// The services Cluster and Maintenance.
messages! {
    Member {
        1 id as "ID": u64 = (uint64),
        2 name: String = (string),
        3 peer_urls as "peerURLs": Vec<String> = (string, repeated),
        4 client_urls as "clientURLs": Vec<String> = (string, repeated),
        5 is_learner as "isLearner": bool = (bool),
    }
    MemberListResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 members: Vec<Member> = (message, repeated),
    }
    MemberAddRequest {
        1 peer_urls as "peerURLs": Vec<String> = (string, repeated),
    }
    MemberRef {
        1 id as "ID": u64 = (uint64),
    }
    MoveLeaderRequest {
        1 target_id as "targetID": u64 = (uint64),
    }
    HashRequest {
        1 revision: i64 = (int64),
    }
    HashResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 hash: u32 = (uint32),
        3 compact_revision: i64 = (int64),
        4 hash_revision: i64 = (int64),
    }
    SnapshotResponse {
        2 remaining_bytes: u64 = (uint64),
        3 blob: Bytes = (bytes = "bytes"),
        4 version: String = (string),
    }
    StatusResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 version: String = (string),
        3 db_size as "dbSize": i64 = (int64),
        4 leader: u64 = (uint64),
        5 raft_index as "raftIndex": u64 = (uint64),
        6 raft_term as "raftTerm": u64 = (uint64),
        7 raft_applied_index as "raftAppliedIndex": u64 = (uint64),
        8 errors: Vec<String> = (string, repeated),
        9 db_size_in_use as "dbSizeInUse": i64 = (int64),
        10 is_learner as "isLearner": bool = (bool),
        11 storage_version as "storageVersion": String = (string),
        12 db_size_quota as "dbSizeQuota": i64 = (int64),
        13 downgrade_info as "downgradeInfo": Option<DowngradeInfo> = (message, optional),
    }
    DowngradeInfo {
        1 enabled: bool = (bool),
    }
    AlarmRequest {
        1 action: i32 = (int32) in AlarmAction,
        3 alarm: i32 = (int32) in AlarmType,
    }
    AlarmMember {
        1 member_id as "memberID": u64 = (uint64),
        2 alarm: i32 = (int32) in AlarmType,
    }
    HealthCheckRequest {
        1 service: String = (string),
    }
    HealthCheckResponse {
        1 status: i64 = (int64),
    }
    AlarmResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 alarms: Vec<AlarmMember> = (message, repeated),
    }
}
