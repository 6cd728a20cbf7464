//! Decodes a command, query or reply, which another release may have encoded.
//!
//! Serde silently drops the fields that a type does not have. If an old server did that to a new command, it would
//! apply something else than the upgraded servers (fault A3). So a release may ignore an unknown field of a command or
//! query only while that is `None`. Replies change no state, so a client may ignore any field of them.
//!
//! The decoder counts the values that a plain struct drops. But it cannot see what happens after serde has buffered a
//! value, for example for `flatten`. So if something may have been dropped, this module also tests the type:
//!
//! 1. It encodes the decoded value again.
//! 2. It looks for *leaves*, scalars and empty containers, that the input has and the new encoding lacks.
//! 3. Such a leaf may only have a new name or form, as with `#[serde(alias)]`. So it replaces the leaf by nonsense, and
//!    decodes the input again. If the result is the same, the type has ignored the leaf.

use std::collections::BTreeMap;

use raft_core::machine::CommandNeeds;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::leaves::{Leaf, for_each_leaf};
use super::send::Original;
use super::token::flatten_options;
use super::{Result, ValueError, catch_panic, encoder};

/// Decodes a value, and checks that the type has ignored nothing but fields that are `None`.
pub(crate) fn decode_checked<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut decoder = Decoder::new(bytes);
    let value = decoder.decode()?;
    if decoder.may_have_ignored {
        catch_panic(|| check_nothing_is_ignored(&value, bytes, decoder.dropped))?;
    }
    Ok(value)
}

/// Checks a command with [`decode_checked`], and returns its needs according to the application's two functions.
///
/// A panic in these functions only refuses the command. If it stopped the server, the client would retry on the next
/// one, and stop them all (fault A5).
pub(crate) fn needs_of<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
    version_of: impl FnOnce(&C) -> u32,
    may_grow: impl FnOnce(&C) -> bool,
) -> Result<CommandNeeds> {
    let command = decode_checked(bytes)?;
    catch_panic(|| {
        let mut needs = CommandNeeds::of_version(version_of(&command));
        needs.may_grow = may_grow(&command);
        Ok(needs)
    })
}

/// Decodes a value that has passed [`decode_checked`].
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Decoder::new(bytes).decode()
}

/// Decodes a reply, and skips the fields that the type does not have.
pub(crate) fn decode_known_fields<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let decode = |bytes: &[u8]| {
        let mut decoder = Decoder::new(bytes);
        decoder.hides_unknown_fields = true;
        decoder.decode()
    };
    // The server does not test which form of `Some(None)` the type of a reply reads, so try the flat one too.
    decode(bytes).or_else(|error| match flatten_options(bytes) {
        Some(flat) => decode(&flat),
        None => Err(error),
    })
}

/// Fails if the type has ignored a part of `bytes` while it decoded them to `value`. The decoder has seen it drop
/// `dropped` values. The module comment describes the search for others. The number of its attempts is limited, and a
/// leaf that is not tested passes.
fn check_nothing_is_ignored<T: Serialize + DeserializeOwned>(value: &T, bytes: &[u8], dropped: u64) -> Result {
    let mut encoded = Vec::with_capacity(bytes.len() + 32);
    let types = encoder::append(value, &mut encoded)?;
    // The value reproduces the whole input, so nothing was dropped.
    if encoded == bytes {
        return Ok(());
    }

    // Some types write fields that they never read, such as the `tag` of a struct. Only further values are lost data.
    let mut own = Decoder::new(&encoded);
    if dropped > 0 && own.decode::<T>().is_ok() && dropped > own.dropped {
        return Err(ValueError::Ignored);
    }

    let original = Original { value, encoded: &encoded, types };
    // A path stands for the keys that lead to a leaf, such as the names of the fields around it.
    let kept_by_path = outline(&encoded)?;
    // An attempt tests one leaf, and decodes the whole input. Even the largest input gets one.
    let mut attempts_left = (TRIED_BYTES_MAX / bytes.len()).max(1);
    for (path, leaves) in outline(bytes)? {
        // A leaf is lost if the input has it more often at this path than the new encoding. Any of its occurrences
        // may be the lost one.
        let kept = kept_by_path.get(&path);
        let count_kept = |leaf| kept.and_then(|kept| kept.get(leaf)).map_or(0, Vec::len);
        let lost = leaves.iter().filter(|(leaf, occurrences)| occurrences.len() > count_kept(*leaf));
        let mut lost: Vec<_> = lost.flat_map(|(_, occurrences)| occurrences.iter().enumerate()).collect();
        // Each leaf is tested once before any is tested again. Otherwise the many occurrences of a renamed variant
        // would use up the attempts, and hide an unknown one.
        lost.sort_by_key(|(occurrence, _)| *occurrence);

        for (_, leaf) in lost.into_iter().take(attempts_left.min(ATTEMPTS_PER_PATH)) {
            attempts_left -= 1;
            if leaf.is_ignored(&original, bytes, kept.is_some()) {
                return Err(ValueError::Ignored);
            }
        }
    }
    Ok(())
}

/// Returns the leaves of an encoded value by their paths.
fn outline(bytes: &[u8]) -> Result<BTreeMap<u64, Leaves<'_>>> {
    let mut by_path = BTreeMap::<_, Leaves<'_>>::new();
    for_each_leaf(bytes, &mut |leaf| by_path.entry(leaf.path).or_default().entry(leaf.value).or_default().push(leaf))?;
    Ok(by_path)
}

/// The leaves at one path, by their values.
type Leaves<'a> = BTreeMap<&'a [u8], Vec<Leaf<'a>>>;

/// The most leaves that are tested at one path. A renamed field is lost in each element of a collection, and would
/// otherwise use up the attempts of the other paths.
const ATTEMPTS_PER_PATH: usize = 16;

/// The most bytes that the attempts for one value decode together. Each attempt decodes the whole value, so without a
/// limit the work would be quadratic. A command of 2 MiB gets four attempts.
const TRIED_BYTES_MAX: usize = 8 << 20;
