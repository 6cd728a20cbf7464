//! The Redis command `LCS`: the longest common subsequence of two values, whose bytes occur in both in the same order.
//!
//! The store only returns the two values, and the connection computes the result. A *run* is a part of the subsequence
//! that is contiguous in both values.

use super::read::{ReadReplyForm, read};
use super::strings::value_of;
use super::{Call, SYNTAX, Translation, integer, option};
use crate::resp::reply_buffer::ReplyBuffer;

#[derive(Debug, Default)]
pub(super) struct LcsOptions {
    /// `LEN`: the reply is the length of the subsequence instead of its bytes.
    returns_length: bool,
    /// `IDX`: the reply has the positions of the runs.
    returns_runs: bool,
    /// `WITHMATCHLEN`: each run also has its length.
    with_run_lengths: bool,
    /// `MINMATCHLEN`: shorter runs are left out.
    run_length_min: usize,
}

/// `LCS key key [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`.
pub(in crate::resp) fn lcs(call: &Call<'_>) -> Translation {
    let mut words = call.words_from(3);
    let mut options = LcsOptions::default();
    while let Some(word) = words.split_off_first() {
        match &option(word)[..] {
            b"len" => options.returns_length = true,
            b"idx" => options.returns_runs = true,
            b"withmatchlen" => options.with_run_lengths = true,
            b"minmatchlen" => {
                let length = integer(words.split_off_first().ok_or(SYNTAX)?)?;
                // A negative minimum excludes no run.
                options.run_length_min = usize::try_from(length).unwrap_or(0);
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    if options.returns_length && options.returns_runs {
        return Err("ERR If you want both the length and indexes, please just use IDX.".into());
    }
    read(ReadReplyForm::Lcs(options), [value_of(call.word(1)), value_of(call.word(2))])
}

impl LcsOptions {
    /// Compares two values, and appends the reply that these options ask for.
    pub(super) fn reply(&self, one: &[u8], other: &[u8], out: &mut ReplyBuffer) {
        if one.len().saturating_mul(other.len()) > COMPARISONS_MAX {
            return out
                .error("ERR the values are too long for LCS: the limit is 1,000,000 for the product of their lengths");
        }

        let matches = matches(one, other);
        if self.returns_length {
            return out.integer(matches.len());
        }
        if !self.returns_runs {
            return out.bulk(&matches.iter().rev().filter_map(|[at, _]| one.get(*at).copied()).collect::<Vec<_>>());
        }

        // Two matches belong to the same run if they are neighbours in both values.
        let runs = matches.chunk_by(|later, earlier| *later == earlier.map(|at| at + 1));
        let runs: Vec<_> = runs.filter(|run| run.len() >= self.run_length_min).collect();
        out.map(2);
        out.bulk(b"matches");
        out.array(runs.len());
        for run in runs {
            out.array(2 + usize::from(self.with_run_lengths));
            // The first and the last position of the run, in each value. The matches are in reverse order, so the first
            // one is the end of the run.
            for last in run.first().into_iter().flatten() {
                out.array(2);
                out.integer(last + 1 - run.len());
                out.integer(*last);
            }
            if self.with_run_lengths {
                out.integer(run.len());
            }
        }
        out.bulk(b"len");
        out.integer(matches.len());
    }
}

/// Returns the positions in both values of each byte of the subsequence, from the last to the first. Of several
/// subsequences, it finds the one that Redis does.
fn matches(one: &[u8], other: &[u8]) -> Vec<[usize; 2]> {
    // Fill the usual table of dynamic programming, row by row. The element `i * other.len() + j` is the length of the
    // subsequence of `one[..=i]` and `other[..=j]`.
    let mut lengths: Vec<u16> = Vec::with_capacity(one.len() * other.len());
    // Returns that length for `one[..i]` and `other[..j]`.
    let of_prefixes = |lengths: &[u16], i: usize, j: usize| {
        if i == 0 || j == 0 { 0 } else { lengths.get((i - 1) * other.len() + j - 1).copied().unwrap_or(0) }
    };
    for (i, byte) in one.iter().enumerate() {
        let mut left = 0;
        let mut diagonal = 0;
        for (j, other_byte) in other.iter().enumerate() {
            let above = of_prefixes(&lengths, i, j + 1);
            left = if byte == other_byte { diagonal + 1 } else { above.max(left) };
            diagonal = above;
            lengths.push(left);
        }
    }

    // Walk back from the ends of both values. Equal bytes are a match. Otherwise drop the byte without which the
    // subsequence is longer, and on a tie that of `other`.
    let mut i = one.len();
    let mut j = other.len();
    let mut matches = Vec::new();
    while i > 0 && j > 0 {
        if one.get(i - 1) == other.get(j - 1) {
            i -= 1;
            j -= 1;
            matches.push([i, j]);
        } else if of_prefixes(&lengths, i - 1, j) > of_prefixes(&lengths, i, j - 1) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    matches
}

/// Limits the product of both lengths, which is the size of the table. So one command cannot delay the other clients
/// for long. A subsequence then has at most 1,000 bytes, and its length fits in a `u16`.
const COMPARISONS_MAX: usize = 1_000_000;
