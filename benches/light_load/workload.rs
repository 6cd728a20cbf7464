//! The encoded requests. The field numbers are those of etcd's `rpc.proto`.

use raftkv::client::load_generator::key_bytes;

/// The requests that each connection sends in a cycle.
pub(crate) struct Workload {
    /// The path of the gRPC method.
    pub(crate) path: &'static str,
    /// One gRPC message per key.
    pub(crate) requests: Vec<Vec<u8>>,
    /// A shorter response lacks its message, or some of its values.
    pub(crate) response_bytes_min: usize,
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum CallKind {
    /// Read one key, linearizably
    Get,
    /// Read the first 100 keys, linearizably
    Page,
    /// Overwrite one key
    Put,
}

impl Workload {
    pub(crate) fn new(kind: CallKind, keys: usize, value_bytes: usize) -> Self {
        let (path, values_per_response) = match kind {
            CallKind::Get => ("/etcdserverpb.KV/Range", 1),
            CallKind::Page => ("/etcdserverpb.KV/Range", PAGE_KEYS),
            CallKind::Put => ("/etcdserverpb.KV/Put", 0),
        };
        let request = |number| match kind {
            CallKind::Get => message(&[bytes_field(KEY, &key_bytes(number))]),
            CallKind::Page => message(&[
                bytes_field(KEY, &key_bytes(0)),
                bytes_field(RANGE_END, &key_bytes(keys as u64)),
                number_field(LIMIT, PAGE_KEYS),
            ]),
            CallKind::Put => {
                message(&[bytes_field(KEY, &key_bytes(number)), bytes_field(VALUE, &vec![b'x'; value_bytes])])
            }
        };
        let response_bytes_min = MESSAGE_PREFIX_BYTES + values_per_response * value_bytes;
        Self { path, requests: (0..keys as u64).map(request).collect(), response_bytes_min }
    }
}

fn message(fields: &[Vec<u8>]) -> Vec<u8> {
    let body = fields.concat();
    let is_compressed = [0].as_slice();
    [is_compressed, &(body.len() as u32).to_be_bytes(), &body].concat()
}

fn bytes_field(field: u8, bytes: &[u8]) -> Vec<u8> {
    [vec![field << 3 | LENGTH_DELIMITED], varint(bytes.len()), bytes.to_vec()].concat()
}

fn number_field(field: u8, number: usize) -> Vec<u8> {
    [vec![field << 3], varint(number)].concat()
}

fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

const PAGE_KEYS: usize = 100;
/// The compression flag and the length.
const MESSAGE_PREFIX_BYTES: usize = 5;
/// The wire type of bytes in Protocol Buffers.
const LENGTH_DELIMITED: u8 = 2;

const KEY: u8 = 1;
const VALUE: u8 = 2;
const RANGE_END: u8 = 2;
const LIMIT: u8 = 3;
