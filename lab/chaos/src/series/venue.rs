//! Where tests run: in the user's lab, each from a snapshot of it, or each in a new lab that is removed afterwards.

use std::{
    ffi::OsString,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use crate::{
    Error, Options, Report, Result,
    backend::{ChaosTarget, Lifecycle, Namespaces},
    error::{indented, require_success},
    interrupt,
    layout::Layout,
    lifecycle::snapshot::{self, Snapshot},
    output::report_directory::ReportDirectory,
    progress::Progress,
    scenario::Scenario,
    topology::{self, Topology},
};

/// Where tests run.
pub enum Venue<'a> {
    /// A lab that exists, and stays.
    Existing(&'a dyn ChaosTarget),
    /// A new lab for each run.
    Fresh(Box<FreshLab>),
    /// A lab that returns to a snapshot before each run.
    Restored(&'a dyn Lifecycle, Box<Snapshot>),
}

impl Venue<'_> {
    /// The nodes that a scenario is validated against.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        match self {
            Self::Existing(lab) => lab.topology(),
            Self::Fresh(fresh) => &fresh.topology,
            Self::Restored(_, snapshot) => snapshot.topology(),
        }
    }

    /// See [`crate::run`].
    pub fn run(&self, scenario: &Scenario, options: &Options) -> Result<Report> {
        self.with_lab(options, |lab, options| crate::run(lab, scenario, options))
    }

    /// Prepares a lab for one test.
    pub fn with_lab<T>(
        &self,
        options: &Options,
        test: impl FnOnce(&dyn ChaosTarget, &Options) -> Result<T>,
    ) -> Result<T> {
        match self {
            Self::Existing(lab) => test(*lab, options),
            Self::Fresh(fresh) => fresh.run(options, test),
            Self::Restored(lab, snapshot) => run_restored(*lab, snapshot.name(), options, test),
        }
    }
}

fn run_restored<T>(
    lab: &dyn Lifecycle,
    name: &str,
    options: &Options,
    test: impl FnOnce(&dyn ChaosTarget, &Options) -> Result<T>,
) -> Result<T> {
    interrupt::check()?;
    // If the restore fails, no earlier verdict may remain.
    ReportDirectory::create(&options.report)?;
    let progress = Progress::quiet();
    let lab = snapshot::restore(lab, name, &progress)?;
    crate::output::console::say(&format!("restored snapshot {name} in {:.1} s", progress.elapsed().as_secs_f64()));
    test(lab.as_target(), options)
}

/// The plan of a namespace lab that lives for one run.
pub struct FreshLab {
    /// `trellis-lab`.
    exe: PathBuf,
    topology: Topology,
    up_arguments: Vec<OsString>,
}

impl FreshLab {
    /// The lab has a name of its own, so that no existing lab can be removed in its place.
    ///
    /// Of the `options`, it uses the numbers of nodes and the storage.
    pub fn new(exe: PathBuf, file: Option<PathBuf>, options: topology::Options) -> Result<Self> {
        let name = Some(format!("chaos-{:08x}", rand::random::<u32>()));
        let options = topology::Options { name, ..options };
        let topology = Topology::load(file.as_deref(), &options)?;
        let mut up_arguments = vec![OsString::from("up")];
        up_arguments.extend(options.control_planes.map(|count| format!("--control-planes={count}").into()));
        up_arguments.extend(options.workers.map(|count| format!("--workers={count}").into()));
        up_arguments.extend(options.storage.map(|storage| format!("--storage={storage}").into()));
        up_arguments.extend(options.storage_classes.iter().map(|class| format!("--class={class}").into()));
        if let Some(file) = file {
            up_arguments.extend(["--file".into(), file.into()]);
        }
        Ok(Self { exe, topology, up_arguments })
    }

    fn run<T>(&self, options: &Options, test: impl FnOnce(&dyn ChaosTarget, &Options) -> Result<T>) -> Result<T> {
        let name = &self.topology.name;
        interrupt::watch()?;
        interrupt::check()?;
        // If the lab cannot be created, no earlier verdict may remain.
        ReportDirectory::create(&options.report)?;
        let root = Layout::of(name).root;
        if root.exists() {
            return Err(Error::Exists { name: name.clone(), path: root });
        }
        let _removal = Removal(self);
        self.lab_command(&self.up_arguments)?;
        interrupt::check()?;
        let lab = Namespaces::open(name, self.exe.clone())?;
        // The objects go with the lab.
        test(&lab, &Options { keep: true, ..options.clone() })
    }

    /// Its own process group keeps Ctrl-C from ending it halfway.
    fn lab_command(&self, arguments: &[OsString]) -> Result<()> {
        let name = &self.topology.name;
        let what = format!("trellis-lab -n {name} {}", arguments[0].display());
        let mut command = Command::new(&self.exe);
        command.args(["--name", name]).args(arguments).stdin(Stdio::null()).process_group(0);
        // The user's current context stays as it is.
        command.env("TRELLIS_CONFIG", Layout::of(name).root.join("caller-contexts.json"));
        let output = command.output().map_err(Error::io(what.clone()))?;
        let quote = |stderr: &str| indented(stderr.lines().filter(|line| !line.starts_with("the lab was kept")));
        require_success(what, output, quote).map(drop)
    }
}

/// Removes the lab on every way out of a run, also a panic.
struct Removal<'a>(&'a FreshLab);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.lab_command(&["down".into(), "--if-exists".into()]) {
            crate::output::console::say(&format!("cannot remove the lab: {error}"));
        }
    }
}
