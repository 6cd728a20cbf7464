//! The trace of a run, for people to read. It is recorded only on request.
//!
//! [`timeline()`] prints a trace as text, and [`html()`] draws it.

pub(crate) mod event;
mod faults;
mod html;
mod messages;
mod timeline;
mod words;

pub(crate) use event::{TraceEntry, TraceEvent};
pub use html::{HtmlTimeline, html};
pub use timeline::{Timeline, timeline};

#[cfg(test)]
mod tests;
