//! Lists the text that a support bundle may contain: the fixed parts of the daemons' string literals, and `::MODULE`s.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs, io};

const SOURCES: [&str; 7] =
    ["../control-plane", "../gossip", "../model", "../netd", "../node-agent", "../proto", "src/verbs/cluster"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut phrases = BTreeSet::new();
    println!("cargo:rerun-if-changed=build.rs");
    for source in SOURCES {
        collect(Path::new(source), &mut phrases)?;
        // An outdated list only omits more, so a debug build need not follow every edit of a daemon.
        if env::var("PROFILE")? == "release" {
            println!("cargo:rerun-if-changed={source}");
        }
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("phrases.txt"), Vec::from_iter(phrases).join("\n"))?)
}

fn collect(path: &Path, phrases: &mut BTreeSet<String>) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.contains("tests") || name.starts_with('.') {
        return Ok(());
    }
    phrases.insert(format!("::{}", name.trim_end_matches(".rs").replace('-', "_")));
    if path.is_dir() {
        return path.read_dir()?.try_for_each(|entry| collect(&entry?.path(), phrases));
    }
    if !name.ends_with(".rs") {
        return Ok(());
    }
    let joined: String = fs::read_to_string(path)?.split("\\\n").map(str::trim_start).collect();
    let code = joined.lines().take_while(|line| *line != "mod tests {");
    for line in code.filter(|line| line.contains('"') && !line.trim_start().starts_with("//")) {
        // An escape ends a phrase, as a placeholder does.
        let line = line.replace("\\\"", "{}").replace("\\n", "{}");
        let literals = line.split('"').skip(1).step_by(2);
        for fixed in literals.flat_map(|literal| literal.split(['{', '}']).step_by(2)) {
            phrases.insert(fixed.trim_matches(|c: char| !c.is_alphanumeric()).to_owned());
        }
    }
    Ok(())
}
