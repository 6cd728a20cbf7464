//! The rules for the name of a new cluster.
//!
//! An environment file easily adds quotes or a line ending to a value. The name becomes part of the stored data, so it
//! can't be corrected later, and an existing cluster keeps any name.

use super::values::CURLY_QUOTES;

/// Refuses a name that is probably not the one that the operator meant.
pub(crate) fn check_new(name: &str) -> Result<(), String> {
    let problem = if name.is_empty() {
        "is empty"
    } else if name.contains(['\'', '"']) || name.contains(CURLY_QUOTES) {
        "has quotes"
    } else if name.contains(['\r', '\n']) {
        "has a line ending"
    } else if name.trim() != name {
        "begins or ends with a space"
    } else {
        return Ok(());
    };
    Err(format!("a new cluster can't have the name {name:?}, which {problem}: correct --cluster"))
}
