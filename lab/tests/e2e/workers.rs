//! Runs scenarios on several labs at once.
//!
//! Each lab belongs to a worker, which is this program started again: the timeout scale is read once per process, and
//! a scenario's output includes that of the commands it starts. A worker reads a scenario's name from a socket on its
//! standard input, and replies with the result. It takes its lab down when the socket closes.

use std::{
    collections::VecDeque,
    env,
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    process::{Child, Command},
    sync::Mutex,
    thread,
    time::Instant,
};

use trellis_proto::patience;

use crate::{
    groups::Group,
    harness::{Lab, Progress, Scenario},
    scenarios,
};

pub const FLAG: &str = "--worker";
const JOBS: &str = "TRELLIS_TEST_JOBS";
/// Starting a lab takes as long as a scenario or two.
const MIN_SCENARIOS_PER_LAB: usize = 3;

/// `None` if so many scenarios should run one after another on one lab.
pub fn jobs_for(scenarios: usize) -> Option<usize> {
    let jobs = match env::var(JOBS).map(|text| text.parse()) {
        Err(_) => 1,
        Ok(Ok(jobs @ 1..=16)) => jobs,
        Ok(_) => panic!("{JOBS} must be from 1 to 16"),
    };
    (jobs > 1 && scenarios > 2 * MIN_SCENARIOS_PER_LAB).then_some(jobs)
}

/// Runs one group after another. Returns how many scenarios passed or were skipped.
pub fn run(chosen: &[&Scenario], jobs: usize, progress: &Progress) -> usize {
    let mut passed = 0;
    for group in Group::ALL {
        let names: VecDeque<_> = chosen.iter().filter(|s| s.group() == group).map(|s| s.name).collect();
        let (count, started) = (names.len(), Instant::now());
        let labs = group.labs(jobs).min(count.div_ceil(MIN_SCENARIOS_PER_LAB));
        let queue = Mutex::new(names);
        passed += thread::scope(|scope| {
            let threads: Vec<_> = (0..labs).map(|_| scope.spawn(|| drain(&queue, group, progress))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum::<usize>()
        });
        eprintln!("group {group:?} ({count} scenarios, {labs} labs) took {:.1} s", started.elapsed().as_secs_f64());
    }
    passed
}

fn drain(queue: &Mutex<VecDeque<&str>>, group: Group, progress: &Progress) -> usize {
    let next = || queue.lock().unwrap().pop_front();
    let mut worker = None;
    let mut passed = 0;
    while let Some(name) = next() {
        match progress.track(name, || worker.get_or_insert_with(|| Worker::start(group)).run(name)) {
            Some(result) => passed += usize::from(result),
            None => {
                worker = None;
                println!("\nthe worker exited unexpectedly\ntest {name} ... FAILED");
            }
        }
    }
    passed
}

struct Worker {
    child: Child,
    socket: BufReader<UnixStream>,
    /// Its standard output and error, positioned after what has been printed.
    output: File,
}

impl Worker {
    fn start(group: Group) -> Self {
        let (socket, theirs) = UnixStream::pair().unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        let append = || OpenOptions::new().append(true).open(log.path()).unwrap();
        let mut command = Command::new(env::current_exe().unwrap());
        if group.timeout_scale() > patience::factor() {
            command.env("TRELLIS_PATIENCE", group.timeout_scale().to_string());
        }
        let child = command.arg(FLAG).stdin(OwnedFd::from(theirs)).stdout(append()).stderr(append()).spawn().unwrap();
        Self { child, socket: BufReader::new(socket), output: log.into_file() }
    }

    /// Whether the scenario passed; `None` if the worker has exited.
    fn run(&mut self, name: &str) -> Option<bool> {
        let mut reply = String::new();
        writeln!(self.socket.get_mut(), "{name}").ok()?;
        self.socket.read_line(&mut reply).ok()?;
        self.print_output();
        reply.trim_end().parse().ok()
    }

    fn print_output(&mut self) {
        let mut bytes = Vec::new();
        self.output.read_to_end(&mut bytes).unwrap();
        if bytes.last().is_some_and(|last| *last != b'\n') {
            bytes.push(b'\n');
        }
        io::stdout().write_all(&bytes).unwrap();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.socket.get_ref().shutdown(std::net::Shutdown::Write);
        let _ = self.child.wait();
        self.print_output();
    }
}

/// The worker's side.
pub fn serve() {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().unwrap());
    // Commands that scenarios start must not read from the socket or keep it open.
    nix::unistd::dup2_stdin(File::open("/dev/null").unwrap()).unwrap();
    let all = scenarios::all();
    let mut lab = None;
    for name in BufReader::new(&socket).lines().map_while(Result::ok) {
        let scenario = all.iter().find(|scenario| scenario.name == name).unwrap();
        // All scenarios of a worker are in one group.
        let lab = lab.get_or_insert_with(|| Lab::new(scenario.start_lab()));
        if writeln!(&socket, "{}", lab.run(scenario)).is_err() {
            return;
        }
    }
}
