//! The messages of the service Auth, which `etcd/auth.rs` serves. Calls with the same fields share a message.
//!
//! The macro in `messages.rs` gives each message its encodings in protobuf and in JSON. A field is
//! `tag name [as "name in JSON"]: type = (attribute of prost) [in enumeration]`.

use super::{Bytes, Json, Names, ObjectReader, ObjectWriter, PermissionType, ResponseHeader, Value};

messages! {
    AuthenticateRequest {
        1 name: String = (string),
        2 password: String = (string),
    }
    AuthenticateResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 token: String = (string),
    }
    AuthStatusResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 enabled: bool = (bool),
        3 auth_revision as "authRevision": u64 = (uint64),
    }
    NameRequest {
        1 name: String = (string),
    }
    RoleRequest {
        1 role: String = (string),
    }
    UserAddOptions {
        1 no_password: bool = (bool),
    }
    UserAddRequest {
        1 name: String = (string),
        2 password: String = (string),
        3 options: Option<UserAddOptions> = (message, optional),
        4 hashed_password: String = (string),
    }
    UserPasswordRequest {
        1 name: String = (string),
        2 password: String = (string),
        3 hashed_password: String = (string),
    }
    UserGrantRequest {
        1 user: String = (string),
        2 role: String = (string),
    }
    UserRevokeRequest {
        1 name: String = (string),
        2 role: String = (string),
    }
    UsersResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 users: Vec<String> = (string, repeated),
    }
    RolesResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 roles: Vec<String> = (string, repeated),
    }
    KeyPermission {
        1 kind as "permType": i32 = (enumeration = "PermissionType") in PermissionType,
        2 key: Bytes = (bytes = "bytes"),
        3 range_end: Bytes = (bytes = "bytes"),
    }
    RoleGrantRequest {
        1 name: String = (string),
        2 perm: Option<KeyPermission> = (message, optional),
    }
    RoleRevokeRequest {
        1 role: String = (string),
        2 key: Bytes = (bytes = "bytes"),
        3 range_end: Bytes = (bytes = "bytes"),
    }
    RoleGetResponse {
        1 header: Option<ResponseHeader> = (message, optional),
        2 perm: Vec<KeyPermission> = (message, repeated),
    }
}
