//! Copies and compares the directories of stopped servers.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            fs::write(target, fs::read(entry.path()).unwrap()).unwrap();
        }
    }
}

/// Returns the files in a directory by their names, except for the lock.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).filter(|path| !path.ends_with("LOCK"));
    paths.map(|path| (path.file_name().unwrap().into(), fs::read(path).unwrap())).collect()
}
