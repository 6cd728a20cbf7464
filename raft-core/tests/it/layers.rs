//! No folder of the crate uses a higher one.

use std::fs;
use std::path::{Path, PathBuf};

/// From the lowest to the highest.
const LAYERS: [&str; 6] = ["types", "traits", "node", "replica", "recovery", "host"];

/// A path through the crate's root or a public module would hide the layer, so it fails too.
#[test]
fn each_folder_uses_only_itself_and_lower_ones() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (level, layer) in LAYERS.iter().enumerate() {
        for file in module_files(&sources.join(layer).with_extension("rs")) {
            let text = fs::read_to_string(&file).unwrap();
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            for path in code.flat_map(|line| line.split("crate::").skip(1)) {
                let is_allowed = LAYERS[..=level].iter().any(|lower| path.starts_with(lower));
                assert!(is_allowed, "{} uses crate::{path}", file.display());
            }
        }
    }
}

/// The file of a module, and those of all its submodules.
fn module_files(file: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(file.with_extension("")).into_iter().flatten().map(|entry| entry.unwrap().path());
    children.filter(|path| path.is_file()).flat_map(|path| module_files(&path)).chain([file.into()]).collect()
}
