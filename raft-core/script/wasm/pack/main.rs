//! Packs a WebAssembly module and its bindings into one script: `pack MODULE SCRIPT`.
//!
//! A page that is opened from a file can load a script, but cannot fetch a module.

use anyhow::{Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use miniz_oxide::deflate::{CompressionLevel, compress_to_vec_zlib};
use wasm_bindgen_cli_support::Bindgen;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, module_path, script_path] = &arguments[..] else { bail!("usage: pack MODULE SCRIPT") };
    let mut output = Bindgen::new()
        .input_path(module_path)
        .no_modules(true)?
        .remove_name_section(true)
        .remove_producers_section(true)
        .generate_output()?;
    let compressed = compress_to_vec_zlib(&output.wasm_mut().emit_wasm(), CompressionLevel::BestCompression as u8);
    let module = BASE64_STANDARD.encode(compressed);
    let bindings = output.js();
    let script = format!(
        "// Generated from raft-core/script/wasm by .ci/lesson. Do not edit.

/** Returns the bindings for one instance of the module. */
function newBindings() {{
{bindings}
return wasm_bindgen;
}}

/** The module, compressed with zlib, in Base64. */
const PACKED_MODULE = '{module}';
"
    );
    Ok(std::fs::write(script_path, script)?)
}
