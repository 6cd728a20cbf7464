//! The output of `scan` and `history`, which may be as large as the store.
//!
//! Each page is formatted as it arrives, in the requested format only, and nothing is printed before the last page. A
//! slow reader therefore can't delay the requests until their revision has left the history, and a command that fails
//! prints no partial result.

use serde_json::{Value as Json, json};

use super::{CommandOutput, merged};
use crate::common::terminal::{print_bytes, print_line};

/// Formatted items. They are kept in pages, because a single buffer would need twice its memory whenever it grows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    pub(super) pages: Vec<Box<[u8]>>,
}

impl Listing {
    /// Joins items, each of which is either whole lines or a [`json_item`](Self::json_item).
    pub(super) fn page(items: impl Iterator<Item = Vec<u8>>) -> Box<[u8]> {
        items.collect::<Vec<_>>().concat().into()
    }

    /// Formats an element of a JSON list, with the comma before it.
    pub(super) fn json_item(item: &Json) -> Vec<u8> {
        format!(",{item}").into_bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.iter().all(|page| page.is_empty())
    }

    /// Returns the output of the command `name`. In JSON, `fields` follow the items.
    pub(super) fn into_output(self, name: &str, fields: Json) -> CommandOutput {
        let output = CommandOutput::ok(name, String::new(), merged(json!({"result": []}), fields));
        CommandOutput { listing: Some(self), ..output }
    }

    /// Prints the lines.
    pub(crate) fn print(&self) {
        print_until_failure(self.pages.iter().map(AsRef::as_ref));
    }

    /// Prints the JSON of a command's output, with the items in its empty list.
    pub(crate) fn print_in(&self, json: &Json) {
        let line = json.to_string();
        let Some((before, after)) = line.split_once("[]") else {
            print_line(&line);
            return;
        };
        let mut pages = self.pages.iter().map(AsRef::as_ref).filter(|page| !page.is_empty());
        let first = pages.next().and_then(|page| page.strip_prefix(b",")).unwrap_or_default();
        if print_until_failure([before.as_bytes(), b"[", first].into_iter().chain(pages)) {
            print_line(&format!("]{after}"));
        }
    }

    /// Returns the lines without the final line break.
    pub(crate) fn into_text(self) -> String {
        let mut text: String = self.pages.into_iter().map(|page| String::from_utf8_lossy(&page).into_owned()).collect();
        text.pop();
        text
    }
}

/// Returns whether all parts were printed.
fn print_until_failure<'a>(mut parts: impl Iterator<Item = &'a [u8]>) -> bool {
    parts.all(print_bytes)
}
