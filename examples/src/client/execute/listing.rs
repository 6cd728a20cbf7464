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

    /// Prints the lines. Returns whether standard output is still open.
    pub(crate) fn print(&self) -> bool {
        self.pages.iter().all(|page| print_bytes(page))
    }

    /// Prints the JSON of a command's output, with the items in its empty list. Returns whether standard output is
    /// still open.
    pub(crate) fn print_in(&self, json: &Json) -> bool {
        let line = json.to_string();
        let Some((before, after)) = line.split_once("[]") else { return print_line(&line) };
        let mut pages = self.pages.iter().filter(|page| !page.is_empty());
        let first = pages.next().and_then(|page| page.strip_prefix(b",")).unwrap_or_default();
        print_bytes(format!("{before}[").as_bytes())
            && print_bytes(first)
            && pages.all(|page| print_bytes(page))
            && print_line(&format!("]{after}"))
    }

    /// Returns the lines without the final line break.
    pub(crate) fn into_text(self) -> String {
        let mut text: String = self.pages.into_iter().map(|page| String::from_utf8_lossy(&page).into_owned()).collect();
        text.pop();
        text
    }
}
