//! The checksum by which the servers of `sqlite.rs` compare their databases. It covers the schema and the rows, because the
//! files of equal databases differ.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Result, Row};
use twox_hash::XxHash3_128;

pub(crate) fn of_database(connection: &Connection) -> Result<u64> {
    let mut checksum = of_rows(connection, "SELECT name, sql FROM sqlite_schema")?;
    let mut tables = connection.prepare(QUOTED_TABLES)?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        checksum = checksum.wrapping_add(of_table(connection, &table?)?);
    }
    Ok(checksum)
}

/// A table may have no rowid, or a generated column that cannot be computed. These errors are the same on every server.
fn of_table(connection: &Connection, table: &str) -> Result<u64> {
    for columns in ["rowid, *", "*"] {
        match of_rows(connection, &format!("SELECT {columns} FROM {table}")) {
            Err(error) if matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown | ErrorCode::TooBig)) => {}
            result => return result,
        }
    }
    Ok(0)
}

/// A sum does not depend on the order of the rows.
fn of_rows(connection: &Connection, sql: &str) -> Result<u64> {
    let mut statement = connection.prepare(sql)?;
    let columns = statement.column_count();
    let seed = hash(0, sql.as_bytes());
    let of_row = |row: &Row<'_>| (0..columns).try_fold(seed, |seed, column| Ok(of_cell(seed, row.get_ref(column)?)));
    statement.query_map([], of_row)?.try_fold(0_u64, |sum, row| Ok(sum.wrapping_add(row?)))
}

fn of_cell(seed: u64, cell: ValueRef<'_>) -> u64 {
    match cell {
        ValueRef::Null => hash(seed, b"null"),
        ValueRef::Integer(integer) => hash(hash(seed, b"integer"), &integer.to_le_bytes()),
        ValueRef::Real(real) => hash(hash(seed, b"real"), &real.to_le_bytes()),
        ValueRef::Text(text) => hash(hash(seed, b"text"), text),
        ValueRef::Blob(bytes) => hash(hash(seed, b"blob"), bytes),
    }
}

fn hash(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_128::oneshot_with_seed(seed, bytes) as u64
}

const QUOTED_TABLES: &str =
    r#"SELECT format('"%w"', name) FROM sqlite_schema WHERE type = 'table' AND name != 'raft_records'"#;
