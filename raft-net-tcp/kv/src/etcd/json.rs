//! Reads and writes the JSON form of protobuf messages, for the gateway (`gateway.rs`).
//!
//! In this form, bytes are base64, enumerations are names, integers of 64 bits are strings, and fields with their
//! default value are omitted. Clients depend on the omission: Patroni takes `"TTL":"0"` for a living lease.
//!
//! This file implements the trait `Json` for the types of fields. The macro in `messages.rs` implements it for each
//! message, with `ObjectWriter` and `ObjectReader`.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde_json::{Map, Value};

/// A message, or the type of a field.
pub(crate) trait Json: Default + PartialEq {
    /// Appends the JSON text of this value.
    fn write(&self, names: Names, out: &mut Vec<u8>);

    /// Converts a parsed JSON value. The error names the field, and what was expected.
    fn read(value: Value, names: Names) -> Result<Self, String>;
}

/// The names of an enumeration, by their numbers. Empty for other fields.
pub(super) type Names = &'static [&'static str];

/// Writes the fields of a message as a JSON object.
pub(super) struct ObjectWriter<'a> {
    out: &'a mut Vec<u8>,
    /// Whether no field was written yet.
    is_empty: bool,
}

/// Takes the fields of a message out of a JSON object. Unknown fields are ignored.
pub(super) struct ObjectReader(Map<String, Value>);

impl<'a> ObjectWriter<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { out, is_empty: true }
    }

    /// Writes a field, unless it has its default value.
    pub(super) fn field<T: Json>(&mut self, name: &str, value: &T, names: Names) {
        if *value != T::default() {
            let separator = if self.is_empty { "" } else { "," };
            self.is_empty = false;
            append(self.out, format_args!("{separator}\"{name}\":"));
            value.write(names, self.out);
        }
    }

    pub(super) fn end(self) {
        self.out.push(b'}');
    }
}

impl ObjectReader {
    pub(super) fn new(value: Value) -> Result<Self, String> {
        if let Value::Object(fields) = value { Ok(Self(fields)) } else { Err("expected an object".into()) }
    }

    /// Takes a field, whose name may be in camel case or in snake case. A missing field and `null` give the default
    /// value.
    pub(super) fn field<T: Json>(&mut self, name: &str, names: Names) -> Result<T, String> {
        fn letters(name: &str) -> impl Iterator<Item = u8> {
            name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
        }
        // The check of the length keeps a very long key from being scanned for each field.
        let has_name = |key: &str| key.len() <= 2 * name.len() && letters(key).eq(letters(name));
        match self.0.iter_mut().find(|(key, _)| has_name(key)).map(|(_, value)| value.take()) {
            None | Some(Value::Null) => Ok(T::default()),
            Some(value) => T::read(value, names).map_err(|error| format!("{name}: {error}")),
        }
    }
}

impl Json for () {
    fn write(&self, _: Names, out: &mut Vec<u8>) {
        ObjectWriter::new(out).end();
    }

    fn read(value: Value, _: Names) -> Result<Self, String> {
        ObjectReader::new(value).map(drop)
    }
}

impl Json for bool {
    fn write(&self, _: Names, out: &mut Vec<u8>) {
        append(out, format_args!("{self}"));
    }

    fn read(value: Value, _: Names) -> Result<Self, String> {
        value.as_bool().ok_or_else(|| "expected true or false".into())
    }
}

macro_rules! impl_integer {
    ($($type:ty),+) => {$(
        impl Json for $type {
            fn write(&self, _: Names, out: &mut Vec<u8>) {
                append(out, format_args!("\"{self}\""));
            }

            fn read(value: Value, _: Names) -> Result<Self, String> {
                // Clients send an integer as a string or as a number.
                let number = if let Value::String(text) = &value { text.parse().ok() } else { value.to_string().parse().ok() };
                number.ok_or_else(|| "expected an integer".into())
            }
        }
    )+};
}

impl_integer!(i64, u64);

/// An enumeration, which is the only use of `i32` in the messages. A request may have the name or the number.
impl Json for i32 {
    fn write(&self, names: Names, out: &mut Vec<u8>) {
        match usize::try_from(*self).ok().and_then(|number| names.get(number)) {
            Some(name) => append(out, format_args!("\"{name}\"")),
            None => append(out, format_args!("{self}")),
        }
    }

    fn read(value: Value, names: Names) -> Result<Self, String> {
        let found = (0..).zip(names).find(|(number, name)| value == **name || value == *number);
        found.map(|(number, _)| number).ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }
}

impl Json for u32 {
    fn write(&self, _: Names, out: &mut Vec<u8>) {
        append(out, format_args!("{self}"));
    }

    fn read(value: Value, names: Names) -> Result<Self, String> {
        Self::try_from(u64::read(value, names)?).map_err(|error| error.to_string())
    }
}

impl Json for String {
    fn write(&self, _: Names, out: &mut Vec<u8>) {
        append(out, format_args!("{}", Value::from(self.as_str())));
    }

    fn read(value: Value, _: Names) -> Result<Self, String> {
        if let Value::String(text) = value { Ok(text) } else { Err("expected a string".into()) }
    }
}

impl Json for Bytes {
    fn write(&self, _: Names, out: &mut Vec<u8>) {
        append(out, format_args!("\"{}\"", STANDARD.encode(self)));
    }

    fn read(value: Value, _: Names) -> Result<Self, String> {
        // Protobuf's JSON permits both alphabets of base64, with or without padding.
        let decode = |text: &str| {
            let text = text.trim_end_matches('=');
            STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok()
        };
        // Many encoders wrap their output, and Go's decoder skips the line ends. Only such a text needs a copy.
        let bytes = value.as_str().and_then(|text| decode(text).or_else(|| decode(&text.replace(['\r', '\n'], ""))));
        bytes.map(Self::from).ok_or_else(|| "expected a string in base64".into())
    }
}

impl<T: Json> Json for Option<T> {
    fn write(&self, names: Names, out: &mut Vec<u8>) {
        if let Some(value) = self {
            value.write(names, out);
        }
    }

    fn read(value: Value, names: Names) -> Result<Self, String> {
        T::read(value, names).map(Some)
    }
}

impl<T: Json> Json for Vec<T> {
    fn write(&self, names: Names, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, element) in self.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            element.write(names, out);
        }
        out.push(b']');
    }

    fn read(value: Value, names: Names) -> Result<Self, String> {
        let Value::Array(elements) = value else { return Err("expected an array".into()) };
        elements.into_iter().map(|element| T::read(element, names)).collect()
    }
}

fn append(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    // Writing to a vector cannot fail.
    drop(out.write_fmt(text));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::etcd::messages::{Event, KeyValue, LeaseGrantRequest, WatchCreateRequest};

    #[test]
    fn defaults_are_omitted_but_empty_messages_are_not() {
        let kv = Some(KeyValue { key: "k".into(), mod_revision: 7, ..KeyValue::default() });
        let mut out = Vec::new();
        Event { kind: 1, kv, prev_kv: Some(KeyValue::default()) }.write(&[], &mut out);
        assert_eq!(out, br#"{"type":"DELETE","kv":{"key":"aw==","mod_revision":"7"},"prev_kv":{}}"#);
    }

    #[test]
    fn base64_may_have_line_ends_but_no_spaces() {
        for text in ["Zm9vYg==\n", "Zm9v\r\nYg==\r\n", "\nZm9vYg=\n=", "Zm9vYg\n"] {
            assert_eq!(Bytes::read(text.into(), &[]), Ok("foob".into()), "{text:?}");
        }
        for text in ["Zm9v Yg==", "Zg==\nZg==\n"] {
            assert_eq!(Bytes::read(text.into(), &[]), Err("expected a string in base64".into()), "{text:?}");
        }
    }

    #[test]
    fn requests_may_have_numbers_camel_case_nulls_and_unknown_fields() {
        let request = json!({"key": "aw", "startRevision": 5, "filters": ["NOPUT", 1], "prev_kv": null, "retry": 1});
        let expected =
            WatchCreateRequest { key: "k".into(), start_revision: 5, filters: vec![0, 1], ..Default::default() };
        assert_eq!(WatchCreateRequest::read(request, &[]), Ok(expected));
        assert_eq!(
            LeaseGrantRequest::read(json!({"TTL": "5", "ID": -1}), &[]),
            Ok(LeaseGrantRequest { ttl: 5, id: -1 })
        );
        assert_eq!(LeaseGrantRequest::read(json!({"TTL": 1.5}), &[]), Err("TTL: expected an integer".into()));
    }
}
