//! The lab of one run, and its files.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::Args;
use super::command::{self, Control, Output};
use crate::action::{NODES, Node};
use crate::history::Writer;
use crate::journal::{self, now};

pub const PASSPHRASE: (&str, &str) = ("TRELLIS_BACKUP_PASSPHRASE", "operations-test");
/// Where a node sees [`Lab::logs`].
pub const LOGS_ON_NODE: &str = "/var/log/trellis";
pub const APPLY: &str = "trellis apply -f application.yaml";
pub const IMPORT_IMAGE: &str = "trellis image import image.tar --all-nodes";
pub const DISK_GIB: u64 = 4;
const LIMIT: Duration = Duration::from_secs(120);

pub struct Lab {
    name: String,
    labs: PathBuf,
    programs: PathBuf,
    /// The working directory of all commands.
    pub output: PathBuf,
    /// For one command, or one wait.
    pub limit: Duration,
    log: File,
    keep: bool,
}

impl Lab {
    /// Starts three members and deploys the applications.
    pub fn up(args: &Args) -> Result<Self> {
        let resolve = |path: &Path| path.canonicalize().with_context(|| format!("cannot open {}", path.display()));
        let (programs, image) = (resolve(&args.bin_dir)?, resolve(&args.image)?);
        fs::create_dir(&args.output).with_context(|| format!("cannot create {}", args.output.display()))?;
        let lab = Self {
            name: format!("ops{}", std::process::id()),
            labs: std::path::absolute(&args.lab_dir)?,
            programs,
            output: resolve(&args.output)?,
            limit: LIMIT * args.timeout_scale,
            log: File::options().append(true).create(true).open(args.output.join("commands.log"))?,
            keep: args.keep,
        };
        eprintln!("seed {} on lab {}; see {}", args.seed, lab.name, lab.output.display());
        let up = format!("trellis-lab up --control-planes 3 --workers 0 --disk-size {DISK_GIB}");
        lab.run(&up).success().context("cannot start the lab")?;
        NODES.into_iter().try_for_each(|node| fs::create_dir(lab.logs(node).join("journals")))?;
        std::os::unix::fs::symlink(image, lab.output.join("image.tar"))?;
        fs::write(lab.output.join("application.yaml"), include_str!("application.yaml"))?;
        lab.run(IMPORT_IMAGE).success()?;
        lab.run("trellis cluster settings set node-flap-backoff=0s").success()?;
        lab.run(APPLY).success()?;
        Ok(lab)
    }

    /// Runs the words of `line`, and logs it with its output.
    pub fn run(&self, line: &str) -> Output {
        self.run_with(line, &Control::default())
    }

    pub fn run_with(&self, line: &str, control: &Control) -> Output {
        self.log(&format!("start {line}"));
        let output = self.execute(line, control);
        self.log(&format!("end   {line}\n{}", output.exit().output));
        output
    }

    /// Does not log.
    pub fn query(&self, line: &str) -> Output {
        self.execute(line, &Control::default())
    }

    fn execute(&self, line: &str, control: &Control) -> Output {
        let mut words = line.split_whitespace();
        let program = self.programs.join(words.next().unwrap_or_default());
        let mut command = Command::new(&program);
        command.args(words).current_dir(&self.output).env_remove("TRELLIS_CONTEXT");
        command.envs([PASSPHRASE, ("TRELLIS_LAB", self.name.as_str()), ("TRELLIS_LAB_OFFLINE", "1")]);
        command.env("TRELLIS_LAB_DIR", &self.labs).env("TRELLIS_CONFIG", self.output.join("contexts.json"));
        command::run(&mut command, control, self.limit).unwrap_or_else(|error| Output {
            code: Some(127),
            stdout: String::new(),
            stderr: format!("cannot run {}: {error}\n", program.display()),
        })
    }

    pub fn log(&self, text: &str) {
        let entry = format!("{} {}\n", now(), text.replace('\n', "\n    "));
        // The verdict does not depend on this log.
        let _ = (&self.log).write_all(entry.as_bytes());
    }

    pub fn directory(&self, node: Node) -> PathBuf {
        self.labs.join(&self.name).join("nodes").join(node.to_string())
    }

    pub fn logs(&self, node: Node) -> PathBuf {
        self.directory(node).join("logs")
    }

    pub fn volumes(&self, node: Node) -> PathBuf {
        self.directory(node).join("data/node-agent/persistent-volumes")
    }

    /// The name of each volume that has data on the node, with its directory or image.
    pub fn volumes_on(&self, node: Node) -> Vec<(String, PathBuf)> {
        let directories = [self.volumes(node), self.volumes(node).join(".images")];
        let entries = directories.into_iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten().flatten();
        let named = entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
        named.filter(|(name, path)| !name.starts_with('.') && !path.is_symlink()).collect()
    }

    /// How many copies the node is making.
    pub fn staged(&self, node: Node) -> usize {
        fs::read_dir(self.volumes(node).join(".staging")).map_or(0, Iterator::count)
    }

    pub fn writers(&self) -> Result<Vec<Writer>> {
        let mut writers = Vec::new();
        for node in NODES {
            writers.extend(journal::read_all(&self.logs(node).join("journals"), node)?);
        }
        writers.sort_by_key(|writer| writer.started);
        Ok(writers)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for node in NODES {
            for log in ["control-plane.log", "node-agent.log", "netd.log"] {
                // A lab that did not start has none.
                let _ = fs::copy(self.logs(node).join(log), self.output.join(format!("{node}-{log}")));
            }
        }
        if !self.keep
            && let Err(error) = self.run("trellis-lab down --if-exists").success()
        {
            eprintln!("cannot remove lab {}: {error}", self.name);
        }
    }
}
