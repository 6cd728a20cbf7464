//! Stores the name of each group's state type, and refuses to open the group with another one.
//!
//! The groups of a host may have different types, and an application could confuse their ids. The wrong type might then
//! decode the log without an error, and build a wrong state.
//!
//! The host stores the name after the first open that succeeds. So a type that cannot decode a restored log is never
//! stored. The stored text also says whether the state is in a database, which a delete must clear.

use std::sync::Arc;

use raft_core::GroupId;
use tracing::warn;

use super::StoredState;
use crate::error::ServerError;
use crate::group::application::MachineFactory;
use crate::inbox::Shared;
use crate::storage::HostStorage;

impl<S: HostStorage> StoredState<S> {
    /// Fails if the group has a stored type with another name. A group without a stored type accepts any.
    pub(super) fn check_type(&self, group: GroupId, name: &str) -> Result<(), ServerError> {
        match self.types.lock().get(&group).map(|text| text.strip_suffix(DATABASE_SUFFIX).unwrap_or(text)) {
            Some(stored) if stored != name => {
                Err(ServerError::OtherType { group, stored: stored.into(), given: name.into() })
            }
            _ => Ok(()),
        }
    }

    /// Whether the stored type of the group keeps its state in a database.
    pub(super) fn has_database(&self, group: GroupId) -> bool {
        self.types.lock().get(&group).is_some_and(|text| text.ends_with(DATABASE_SUFFIX))
    }

    /// Stores the type of an open group, unless it is already stored. A failure is only logged, because a group must
    /// also open on a full disk (fault D6).
    pub(super) async fn store_type(
        self: &Arc<Self>,
        replica: Arc<Shared>,
        name: String,
        factory: Arc<dyn MachineFactory>,
    ) {
        let group = replica.options.group;
        let stored = self.clone();
        let store = move |storage: &S| {
            // A delete stops the replica, and then waits for its workers. By counting as one, this either sees the stop
            // or ends before the delete erases the group. So it leaves no type behind.
            let _worker = replica.workers.subscribe();
            let text = name + factory.machine().durable().map_or("", |_| DATABASE_SUFFIX);
            if replica.is_stopping() {
                return Ok(());
            }
            let previous = stored.types.lock().insert(group, text.clone());
            if previous.as_ref() == Some(&text) {
                return Ok(());
            }
            storage.store_type(group, &text).map_err(ServerError::from_storage)
        };
        if let Err(error) = self.with_storage(group, store).await {
            warn!("the type of group {group} is not stored, which the next start tries again: {error}");
        }
    }
}

/// The name of a type without any modules, so that it stays the same if the type moves.
pub(super) fn default_name<A>() -> String {
    // Each piece is one path with the delimiter after it, such as `core::option::Option<`. Only its last segment stays.
    let paths = std::any::type_name::<A>().split_inclusive(['<', '(', '[', ' ', '&']);
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}

/// Follows the name in the stored text if the state is in a database.
const DATABASE_SUFFIX: &str = " (database)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_has_parameters_but_no_modules() {
        assert_eq!(default_name::<Option<(String, [GroupId; 2])>>(), "Option<(String, [GroupId; 2])>");
    }
}
