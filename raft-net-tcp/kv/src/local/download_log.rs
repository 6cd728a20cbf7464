//! Logs a range or a backup that a client reads in many requests, none of which is large.
//!
//! Such a *download* gets one line with the sum of its parts. No request marks its end, so it ends with a pause, with
//! the next download, or with its connection.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tokio::task::spawn_local;
use tokio::time::sleep;

use super::LocalStore;
use super::request_log::Request;

/// Follows the downloads of one connection.
#[derive(Default)]
pub(crate) struct DownloadLog {
    download: Rc<RefCell<Option<Download>>>,
}

/// The parts of a download so far. Dropping it logs the line.
struct Download {
    store: LocalStore,
    content: Content,
    bytes: usize,
    /// The time from the start of the first part to `last_part`.
    duration: Duration,
    last_part: Instant,
}

enum Content {
    Backup,
    /// The keys at which the first and the last page begin.
    Range {
        first: Vec<u8>,
        last: Vec<u8>,
    },
}

impl DownloadLog {
    /// Adds a page of a range, which begins at the key of the request.
    pub(crate) fn add_page(&self, store: &LocalStore, page: Request<'_>) {
        // Such a page has a line of its own.
        if page.is_large() {
            return;
        }
        let key = page.key.get(..KEY_BYTES_MAX).unwrap_or(page.key);
        self.add_part(store, Content::Range { first: key.into(), last: key.into() }, page.bytes, page.duration);
    }

    /// Adds a chunk of a snapshot, which only a backup reads.
    pub(crate) fn add_chunk(&self, store: &LocalStore, bytes: usize, duration: Duration) {
        self.add_part(store, Content::Backup, bytes, duration);
    }

    /// Adds entries of the log, if they continue a backup. The page of the demo reads only entries, all the time.
    pub(crate) fn add_entries(&self, bytes: usize) {
        if let Some(backup @ Download { content: Content::Backup, .. }) = &mut *self.download.borrow_mut() {
            backup.add(bytes);
        }
    }

    /// Adds a part to the current download if it continues that, and otherwise begins a new one.
    fn add_part(&self, store: &LocalStore, content: Content, bytes: usize, duration: Duration) {
        let mut current = self.download.borrow_mut();
        match &mut *current {
            Some(download) => match (&mut download.content, &content) {
                (Content::Backup, Content::Backup) => return download.add(bytes),
                // The pages of a range ascend. A client that repeats a short list begins again each time.
                (Content::Range { last, .. }, Content::Range { first: next, .. }) if *next > *last => {
                    last.clone_from(next);
                    return download.add(bytes);
                }
                _ => {}
            },
            None => drop(spawn_local(end_after_pause(Rc::downgrade(&self.download)))),
        }
        *current = Some(Download { store: store.clone(), content, bytes, duration, last_part: Instant::now() });
    }
}

impl Download {
    fn add(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.duration += self.last_part.elapsed();
        self.last_part = Instant::now();
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let Self { bytes, duration, .. } = *self;
        let Content::Range { first, .. } = &self.content else { return self.store.log_backup(bytes, duration) };
        let request = Request { name: "range", key: first, bytes, duration, denial: None };
        // The duration includes the pauses of the client, so only the size counts.
        if request.is_large() {
            self.store.log_request(request);
        }
    }
}

/// Ends the download of a connection once no further part follows.
async fn end_after_pause(download: Weak<RefCell<Option<Download>>>) {
    loop {
        sleep(PAUSE_MAX / 4).await;
        let Some(download) = download.upgrade() else { return };
        let ended = download.borrow_mut().take_if(|it| it.last_part.elapsed() >= PAUSE_MAX);
        if ended.is_some() {
            return;
        }
    }
}

/// Only the start of a key is kept, because no budget counts this memory. Usual keys are shorter.
const KEY_BYTES_MAX: usize = 512;

/// A part of 1 MiB takes this time at 4 Mbit/s. On a slower link, each part counts as a download of its own.
const PAUSE_MAX: Duration = Duration::from_secs(2);
