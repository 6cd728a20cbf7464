//! Numbers of variable length (LEB128): seven bits per byte, the lowest first. The highest bit of a byte is set if
//! another byte follows. So a number below 128 takes one byte, and a `u64` at most ten.
//!
//! Encoded literals and the stored records use them, and so does Protocol Buffers, from which etcd's data is imported.

/// Appends a number in its shortest form.
pub(crate) fn append_varint(mut number: u64, out: &mut Vec<u8>) {
    while number > 0x7f {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads a number from the front of `rest`, and advances `rest` past it. Returns `None` if the bytes end inside the
/// number, or if it has more than ten bytes. It also accepts forms that are not the shortest.
#[inline]
pub(crate) fn next_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
