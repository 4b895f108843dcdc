//! Generates the messages that a backup file holds.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=../../proto/proto");
    Ok(prost_build::compile_fds(protox::compile(["backups.proto"], ["../../proto/proto"])?)?)
}
