//! `LCS`: the longest common subsequence of two values.

use super::read::{ReadReplyForm, read};
use super::strings::value_of;
use super::{Call, SYNTAX, Translation, integer, option};
use crate::resp::reply_buffer::ReplyBuffer;

#[derive(Debug, Default)]
pub(super) struct LcsOptions {
    returns_length: bool,
    returns_runs: bool,
    with_run_lengths: bool,
    run_length_min: usize,
}

pub(in crate::resp) fn lcs(call: &Call<'_>) -> Translation {
    let mut words = call.words_from(3);
    let mut options = LcsOptions::default();
    while let Some(word) = words.split_off_first() {
        match &option(word)[..] {
            b"len" => options.returns_length = true,
            b"idx" => options.returns_runs = true,
            b"withmatchlen" => options.with_run_lengths = true,
            b"minmatchlen" => {
                options.run_length_min = usize::try_from(integer(words.split_off_first().ok_or(SYNTAX)?)?).unwrap_or(0);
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
    pub(super) fn reply(&self, one: &[u8], other: &[u8], out: &mut ReplyBuffer) {
        if one.len().saturating_mul(other.len()) > COMPARISONS_MAX {
            return out
                .error("ERR the values are too long for LCS: the limit is 1,000,000 for the product of their lengths");
        }
        let matches = matches(one, other);
        if self.returns_length {
            return out.integer(matches.len());
        } else if !self.returns_runs {
            return out.bulk(&matches.iter().rev().filter_map(|[at, _]| one.get(*at).copied()).collect::<Vec<_>>());
        }
        let runs = matches.chunk_by(|later, earlier| *later == earlier.map(|at| at + 1));
        let runs: Vec<_> = runs.filter(|run| run.len() >= self.run_length_min).collect();
        out.map(2);
        out.bulk(b"matches");
        out.array(runs.len());
        for run in runs {
            out.array(2 + usize::from(self.with_run_lengths));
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

/// The positions in both values of each byte of the subsequence, from the last to the first. Of several subsequences, it finds the one
/// that Redis does.
fn matches(one: &[u8], other: &[u8]) -> Vec<[usize; 2]> {
    // The element `i * other.len() + j` is the length of the subsequence of `one[..=i]` and `other[..=j]`.
    let mut lengths: Vec<u16> = Vec::with_capacity(one.len() * other.len());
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

/// Bounds the time and the memory (fault P6). A subsequence then has at most 1,000 bytes.
const COMPARISONS_MAX: usize = 1_000_000;
