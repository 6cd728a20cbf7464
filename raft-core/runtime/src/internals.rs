//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

pub use crate::backup::BackupSource;
pub use crate::backup::directory::save_groups;
pub use crate::handle::builder::BoxedBuilder;
pub use crate::inbox::backup_snapshot::BackupSnapshot;
pub use crate::inbox::server_view::ServerView;
pub use crate::inbox::stop_guard::StopGuard;
pub use crate::options::add_resource;
