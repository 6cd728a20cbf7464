//! Finds and overwrites the values of `:authority` in HPACK, the encoding of headers. Sections are those of RFC 7541.
//!
//! Client and server each keep a *dynamic table* of recent headers, and evict entries by their decoded size. So a new
//! value has as many characters as the old one. It also has as many encoded bytes, so that the frames keep their sizes.
//!
//! Two kinds of values have no such replacement, and stay as they are: the empty one, and one whose Huffman code has
//! more than 13 bits per character. No character of a URL has a longer code.

use std::iter::repeat_n;

/// Records which entries of the dynamic table have the name `:authority`. A header can take its name from an entry.
#[derive(Default)]
pub(super) struct HeaderTable {
    /// One bit per entry; the lowest is the newest. The table has 4,096 bytes, and an entry needs at least 32. An
    /// eviction changes no index, so it is not tracked.
    authorities: u128,
}

/// The prefix of a string (§5.2).
struct StringHead {
    is_huffman: bool,
    encoded_bytes: usize,
}

impl HeaderTable {
    /// Overwrites each value of `:authority` in a block. Call this with all blocks of the connection, in order.
    pub(super) fn repair_block<'a>(&mut self, mut block: impl Iterator<Item = &'a mut u8>) {
        while self.repair_header(&mut block).is_some() {}
    }

    /// Consumes one header (§6). Returns `None` if the block has no further well-formed one.
    fn repair_header<'a>(&mut self, block: &mut impl Iterator<Item = &'a mut u8>) -> Option<()> {
        let first = *block.next()?;
        let (index_mask, enters_table) = match first {
            // A reference to a whole entry, which was repaired when it entered the table.
            0x80.. => return read_integer(first, 0x7f, block).map(drop),
            0x40.. => (0x3f, true),
            // A new size of the table.
            0x20.. => return read_integer(first, 0x1f, block).map(drop),
            _ => (0x0f, false),
        };
        let is_authority = match read_integer(first, index_mask, block)? {
            // The name follows as a string.
            0 => read_name(block)?,
            index => self.is_authority(index),
        };
        if enters_table {
            self.authorities = self.authorities << 1 | u128::from(is_authority);
        }

        let head = StringHead::read(block)?;
        let value = block.take(head.encoded_bytes);
        match (is_authority, head.is_huffman) {
            (true, true) => overwrite_huffman(value.collect()),
            (true, false) => value.for_each(|byte| *byte = b'0'),
            (false, _) => value.for_each(drop),
        }
        Some(())
    }

    fn is_authority(&self, index: usize) -> bool {
        match index.checked_sub(FIRST_DYNAMIC_INDEX) {
            Some(age) => age < u128::BITS as usize && self.authorities >> age & 1 == 1,
            None => index == AUTHORITY_INDEX,
        }
    }
}

impl StringHead {
    fn read<'a>(block: &mut impl Iterator<Item = &'a mut u8>) -> Option<Self> {
        let first = *block.next()?;
        Some(Self { is_huffman: first & 0x80 != 0, encoded_bytes: read_integer(first, 0x7f, block)? })
    }
}

/// Reads an integer that begins in the bits `mask` of the byte `first` (§5.1). Like `h2`, accepts four further bytes.
fn read_integer<'a>(first: u8, mask: u8, block: &mut impl Iterator<Item = &'a mut u8>) -> Option<usize> {
    let mut integer = usize::from(first & mask);
    if first & mask != mask {
        return Some(integer);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.next()?;
        integer += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(integer);
        }
    }
    None
}

/// Consumes a string, and returns whether it is `:authority`.
fn read_name<'a>(block: &mut impl Iterator<Item = &'a mut u8>) -> Option<bool> {
    let head = StringHead::read(block)?;
    let expected = if head.is_huffman { AUTHORITY_HUFFMAN } else { b":authority" };
    let mut name = block.take(head.encoded_bytes);
    let is_authority = name.by_ref().map(|byte| &*byte).eq(expected);
    // The comparison stops at the first difference.
    name.for_each(drop);
    Some(is_authority)
}

/// Replaces a string in the Huffman code with tildes and zeros. The code of a tilde is one byte longer than that of a
/// zero, so each tilde fills one of the bytes that zeros alone would leave unused.
fn overwrite_huffman(value: Vec<&mut u8>) {
    let characters = count_characters(value.iter().map(|byte| **byte));
    // No code is shorter than that of a zero, so this cannot underflow.
    let tildes = value.len() - (characters * ZERO_CODE.len()).div_ceil(8);
    let Some(zeros) = characters.checked_sub(tildes) else { return };

    let mut bits = repeat_n(TILDE_CODE, tildes).chain(repeat_n(ZERO_CODE, zeros)).flatten().copied();
    for byte in value {
        // The last byte is padded with ones.
        *byte = (0..8).fold(0, |byte, _| byte << 1 | bits.next().unwrap_or(1));
    }
}

/// Counts the characters of a string in the Huffman code.
///
/// The code is canonical: on each level of its tree, the leaves come before the inner nodes. So the number of leaves
/// per level is enough to find the end of each character.
fn count_characters(encoded: impl Iterator<Item = u8>) -> usize {
    let mut bits = encoded.flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1));
    let mut characters = 0;
    loop {
        // The position among the inner nodes of the current level.
        let mut inner_node = 0;
        for leaves in CODES_PER_LENGTH {
            let Some(bit) = bits.next() else { return characters };
            let child = 2 * inner_node + bit;
            if child < leaves {
                break;
            }
            inner_node = child - leaves;
        }
        characters += 1;
    }
}

// The indices of the static table (appendix A) come before those of the dynamic one.
const AUTHORITY_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;

/// The number of Huffman codes with 1 to 30 bits (appendix B).
const CODES_PER_LENGTH: [u8; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];

// The bits of `0` and `~` in the Huffman code. Both are valid anywhere in a host name.
const ZERO_CODE: &[u8] = &[0; 5];
const TILDE_CODE: &[u8] = &[1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 1];

/// `:authority` in the Huffman code.
const AUTHORITY_HUFFMAN: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
