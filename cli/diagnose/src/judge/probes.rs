//! Why a probe fails, from its results on the node and from what listened at the time.

use std::collections::BTreeSet;
use std::fmt::Display;

use jiff::SignedDuration;
use trellis_model::k8s_openapi::api::core::v1::{Container, Probe};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_proto::evidence::{ProbeFacts, ProbeKind, ProbeResult, Run};

use super::suspect::Suspect;
use super::{command, environment, program, sockets};
use crate::object::{Parts, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::some_of;

/// A program may open its ports one after another, so they are not judged earlier.
const START_UP: SignedDuration = SignedDuration::from_secs(60);

struct Failing<'s, 'a> {
    container: &'s Suspect<'a>,
    kind: ProbeKind,
    probe: &'a Probe,
    run: &'a Run,
    results: &'a ProbeFacts,
    was_killed: bool,
}

fn word(kind: ProbeKind) -> &'static str {
    match kind {
        ProbeKind::Startup => "startup",
        ProbeKind::Liveness => "liveness",
        _ => "readiness",
    }
}

fn definition(spec: &Container, kind: ProbeKind) -> Option<&Probe> {
    match kind {
        ProbeKind::Startup => spec.startup_probe.as_ref(),
        ProbeKind::Liveness => spec.liveness_probe.as_ref(),
        _ => spec.readiness_probe.as_ref(),
    }
}

fn symptom(container: &Suspect<'_>, kind: ProbeKind, was_killed: bool) -> String {
    let effect = if was_killed { "is restarted" } else { "is not ready" };
    format!("container {:?} {effect} because its {} probe fails", container.name, word(kind))
}

fn examine<'a>(container: &Suspect<'a>, kind: ProbeKind, run: Option<&'a Run>, was_killed: bool) -> Option<Finding> {
    let probe = definition(container.spec, kind)?;
    let results = run.and_then(|run| run.probes.iter().find(|results| results.kind() == kind));
    let events = container.warnings("Unhealthy");
    let finding = match run.zip(results.filter(|results| results.last() != ProbeResult::Succeeded)) {
        Some((run, results)) => Failing { container, kind, probe, run, results, was_killed }.explain(),
        None if was_killed || (run.is_none() && !events.is_empty()) => {
            Finding::unknown(Reason::ProbeFailing, symptom(container, kind, was_killed))
        }
        None => return None,
    };
    Some(finding.with(events.into_iter().take(2).map(str::to_owned)))
}

pub(super) fn killed<'a>(container: &Suspect<'a>, kind: ProbeKind, run: &'a Run) -> Option<Finding> {
    let millis = run.kill.as_ref()?.at_unix_millis.saturating_sub(run.started_unix_millis);
    let when =
        (run.started_unix_millis > 0).then(|| format!("the node stopped it {} s after its start", millis / 1000));
    Some(examine(container, kind, Some(run), true)?.with(when))
}

/// For a node that has no record of the run. A probe's restart ends the process with a signal, or lets it exit normally.
pub(super) fn killed_by_events(container: &Suspect<'_>, exit_code: i32) -> Option<Finding> {
    container.warning("Unhealthy").filter(|_| matches!(exit_code, 0 | 137 | 143))?;
    [ProbeKind::Liveness, ProbeKind::Startup].into_iter().find_map(|kind| examine(container, kind, None, true))
}

pub(super) fn not_ready(container: &Suspect<'_>) -> Option<Finding> {
    let kind = if container.status.started == Some(false) { ProbeKind::Startup } else { ProbeKind::Readiness };
    let delay = definition(container.spec, kind)?.initial_delay_seconds.unwrap_or(0);
    let run = container.facts().and_then(|facts| facts.runs.first());
    examine(container, kind, run, false).or_else(|| {
        let cause =
            format!("container {:?} is running, but its {} probe has not succeeded yet", container.name, word(kind));
        let fix = match delay {
            0 => "wait, then ask again".to_owned(),
            _ => format!("wait, or lower its initialDelaySeconds of {delay}"),
        };
        Some(Finding::new(Reason::Starting, cause, fix))
    })
}

impl Failing<'_, '_> {
    fn field(&self) -> String {
        format!("{}Probe", word(self.kind))
    }

    fn because(&self, cause: impl Display, fix: impl Into<String>) -> Finding {
        Finding::new(
            Reason::ProbeFailing,
            format!("{}: {cause}", symptom(self.container, self.kind, self.was_killed)),
            fix,
        )
    }

    /// The probe is in order as far as is known, so the fault may be the program's.
    fn unexplained(&self, observed: impl Display) -> Finding {
        let finding = Finding::unknown(Reason::ProbeFailing, self.because(observed, "").cause);
        let logged = self.container.logged_cause();
        let is_guess = logged.is_none();
        match logged.or_else(|| environment::suspicious(self.container)) {
            // Nothing shows that the program reads the value.
            Some(guess) if is_guess && guess.code == Some(Code::SecretEncoding) => {
                finding.with([format!("possibly related: {}", guess.cause)])
            }
            Some(cause) => Finding { reason: Reason::ProbeFailing, ..cause }.with([finding.cause]),
            None => finding,
        }
    }

    fn port(&self) -> Option<IntOrString> {
        let Probe { http_get, tcp_socket, grpc, .. } = self.probe;
        let named = http_get.as_ref().map(|http| &http.port).or(tcp_socket.as_ref().map(|tcp| &tcp.port));
        named.cloned().or(grpc.as_ref().map(|grpc| IntOrString::Int(grpc.port)))
    }

    fn explain(&self) -> Finding {
        let ProbeFacts { successes, failures, .. } = self.results;
        let declared = || items(&self.container.spec.ports);
        let finding = match self.port() {
            None => self.of_command(),
            Some(IntOrString::Int(number)) => self.of_request(number.unsigned_abs()),
            Some(IntOrString::String(name)) => match declared().find(|port| text(&port.name) == name) {
                Some(port) => self.of_request(port.container_port.unsigned_abs()),
                None => {
                    let known =
                        some_of(declared().map(|port| port.name.clone().unwrap_or(port.container_port.to_string())));
                    let fix = format!(
                        "give {} the port's number, or name the port; the container has: {known}",
                        self.field()
                    );
                    self.because(format!("the container has no port named {name:?}"), fix).code(Code::ProbePort)
                }
            },
        };
        finding.with([format!("results of the probe in that run: {successes} passed, {failures} failed")])
    }

    fn of_command(&self) -> Finding {
        let &Suspect { cx, pod, spec, .. } = self.container;
        if self.results.last() == ProbeResult::TimedOut {
            return self.timed_out();
        }
        let words: Vec<&str> =
            self.probe.exec.iter().flat_map(|exec| items(&exec.command)).map(String::as_str).collect();
        let subject = format!("the {} probe of container {:?}", word(self.kind), spec.name);
        let broken = self.unexpanded(&words).or_else(|| program::helper(cx, pod, spec, &self.field()));
        if let Some(finding) = broken.or_else(|| command::shell_mistake(&words, &subject, Reason::ProbeFailing)) {
            return finding;
        }
        match self.results.code {
            127 => self.because(
                "its command calls a program that is not found",
                "use a program that the image has, or httpGet or tcpSocket",
            ),
            _ if !command::has_shell(&words) && words.iter().any(|word| word.contains('$') && !word.contains("$(")) => {
                self.because("its command has a $ variable, but no shell to expand it", "write [sh, -c, LINE]").likely()
            }
            code => self.maybe_starting(format!("its command exits with code {code}")),
        }
    }

    /// In a probe, `$(NAME)` is replaced only by a literal value in `env`.
    fn unexpanded(&self, words: &[&str]) -> Option<Finding> {
        let references = words.iter().flat_map(|word| word.split("$(").skip(1));
        let (name, effect) = references.filter_map(|rest| rest.split_once(')')).find_map(|(name, _)| {
            if let Some(variable) = items(&self.container.spec.env).find(|variable| variable.name == name) {
                return variable
                    .value_from
                    .as_ref()
                    .map(|_| (name, "expands to nothing, because it comes from valueFrom"));
            }
            let is_imported = environment::Variables::of(self.container, true).by_name.contains_key(name);
            is_imported.then_some((name, "is not expanded, because it comes from envFrom"))
        })?;
        let fix = format!("let a shell expand it: write the command as [sh, -c, LINE], with \"${name}\" in the line");
        Some(self.because(format!("$({name}) in its command {effect}"), fix).code(Code::UnexpandedVariable).likely())
    }

    fn of_request(&self, port: u32) -> Finding {
        let (field, http) = (self.field(), self.probe.http_get.as_ref());
        let path = http.and_then(|http| http.path.as_deref()).unwrap_or("/");
        let host = http.map(|http| &http.host).or(self.probe.tcp_socket.as_ref().map(|tcp| &tcp.host)).map_or("", text);
        let is_https = http.is_some_and(|http| text(&http.scheme) == "HTTPS");
        let answer = format!("{path} answers with status {}", self.results.code);
        match (self.results.last(), self.results.code) {
            (ProbeResult::TimedOut, _) if self.results.successes > 0 => self.timed_out(),
            _ if self.results.successes > 0 => {
                self.unexplained("it passed at first, so the program's state has changed")
            }
            _ if !host.is_empty() && self.container.pod.spec().host_network != Some(true) => self.because(
                format!("the node sends it to {host}, not to the Pod"),
                format!("remove host from {field}; a Host header belongs in httpHeaders"),
            ),
            (ProbeResult::NoConnection, _) => self.refused(port),
            (ProbeResult::Tls, _) => self
                .because(format!("port {port} does not speak TLS"), format!("set the scheme of {field} to HTTP"))
                .code(Code::ProbeScheme),
            (ProbeResult::TimedOut, _) if is_https => {
                let fix =
                    format!("set the scheme of {field} to HTTP if the port has no TLS; otherwise raise timeoutSeconds");
                self.because("its HTTPS request gets no answer in time", fix).likely()
            }
            (ProbeResult::TimedOut, _) => self.timed_out(),
            (ProbeResult::BadAnswer, _) if http.is_some() => {
                let fix = "use tcpSocket, or scheme: HTTPS if the port has TLS";
                self.because(format!("port {port} does not answer in HTTP"), fix).code(Code::ProbeScheme)
            }
            (ProbeResult::BadAnswer, _) => self.unexplained(format!("port {port} does not answer SERVING in gRPC")),
            (ProbeResult::HttpStatus, 401 | 403..=405) => self.wrong_path(path, answer),
            (ProbeResult::HttpStatus, 503) => self.maybe_starting(answer),
            (ProbeResult::HttpStatus, _) => self.unexplained(answer),
            _ => self.unexplained("it could not be run"),
        }
    }

    /// A file server gives the same answers if its files are hidden or unreadable.
    fn wrong_path(&self, path: &str, answer: String) -> Finding {
        let &Suspect { cx, pod, spec, log, .. } = self.container;
        let status = self.results.code;
        let in_files = match status {
            403 => program::examine(cx, pod, spec, log),
            404 => program::hidden_page(cx, pod, spec, path),
            _ => None,
        };
        let fix = match status {
            401 | 403 => {
                "probe a path that needs no login, send credentials in httpHeaders, or use tcpSocket".to_owned()
            }
            _ => format!("set the path of {} to one that the program serves", self.field()),
        };
        let of_probe = self.because(answer, fix).likely();
        match in_files {
            Some(finding) => Finding { reason: Reason::ProbeFailing, ..finding }.with([of_probe.cause]),
            None => of_probe,
        }
    }

    fn timed_out(&self) -> Finding {
        let cause = format!("it gets no answer within {} s", self.probe.timeout_seconds.unwrap_or(1));
        let limit = self.container.limit("cpu").map(|limit| format!("its CPU limit is {limit}"));
        self.because(cause, format!("raise {}.timeoutSeconds", self.field()))
            .code(Code::ProbeTimeout)
            .likely()
            .with(limit)
    }

    fn refused(&self, port: u32) -> Finding {
        let closed = format!("nothing listens on port {port}");
        let Some(listeners) = &self.results.listeners else {
            return self.unexplained(format!("port {port} refuses it"));
        };
        let others = sockets::own_ports(self.container, listeners);
        let is_starting = self.is_starting(port);
        // Waiting does not help a container that its probe stops, so an undeclared port still counts against the probe.
        let was_stopped_early = is_starting && others.is_subset(&self.declared_ports());
        // The node lists the sockets after the probe.
        let has_opened = sockets::tcp(listeners).any(|socket| socket.port == port && !sockets::is_loopback(socket));
        let finding = if has_opened && self.was_killed {
            self.maybe_starting(format!("port {port} opened only after the probe"))
        } else if has_opened {
            let cause = format!("container {:?} opened port {port} only after its last probe", self.container.name);
            let fix = "wait, then ask again. If the probe still fails, make the program listen on 0.0.0.0";
            Finding::new(Reason::Starting, cause, fix).code(Code::SlowStart).likely()
        } else if is_starting && !self.was_killed {
            self.still_starting(closed)
        } else if let Some(local) =
            sockets::tcp(listeners).find(|socket| socket.port == port && sockets::is_loopback(socket))
        {
            let cause = format!("the program listens only on {}, and probes go to the Pod's address", local.address);
            self.because(cause, "make the program listen on 0.0.0.0").code(Code::LoopbackOnly)
        } else if listeners.sockets.iter().any(|socket| socket.udp && socket.port == port) && others.is_empty() {
            self.because(format!("port {port} is UDP, and probes use TCP"), "use an exec probe").code(Code::ProbePort)
        } else if others.is_empty() || was_stopped_early {
            self.maybe_starting(closed)
        } else {
            let fix = format!("set the port of {} to where the program listens: {}", self.field(), some_of(&others));
            let finding = self.because(closed, fix).code(Code::ProbePort);
            if self.container.pod.spec().containers.len() > 1 { finding.likely() } else { finding }
        };
        finding.with([sockets::describe(listeners)])
    }

    fn declared_ports(&self) -> BTreeSet<u32> {
        items(&self.container.spec.ports).map(|port| port.container_port.unsigned_abs()).collect()
    }

    /// Whether the run is young and was never Ready, and the container declares the probe's port.
    fn is_starting(&self, port: u32) -> bool {
        let age = match self.run.kill.filter(|_| self.was_killed) {
            Some(kill) => {
                Some(SignedDuration::from_millis(kill.at_unix_millis.saturating_sub(self.run.started_unix_millis)))
            }
            None => self.container.running_since().map(|since| self.container.cx.now().duration_since(since)),
        };
        let was_ready = self.run.probes.iter().any(|probe| probe.kind() == ProbeKind::Readiness && probe.successes > 0);
        age.is_some_and(|age| age < START_UP) && !was_ready && self.declared_ports().contains(&port)
    }

    fn still_starting(&self, observed: String) -> Finding {
        let other = self.unexplained(observed);
        if !other.is_unknown() {
            return other;
        }
        let cause =
            format!("container {:?} is still starting, and has not opened its probe's port", self.container.name);
        let fix = format!("wait, then ask again; its ports are judged {} s after its start", START_UP.as_secs());
        Finding::new(Reason::Starting, cause, fix).code(Code::SlowStart).likely().with(other.details)
    }

    /// A program that is stopped before its probe has ever passed may only need more time.
    fn maybe_starting(&self, observed: String) -> Finding {
        let other = self.unexplained(&observed);
        let had_its_time = self.kind == ProbeKind::Liveness && self.container.spec.startup_probe.is_some();
        if !other.is_unknown() || !self.was_killed || self.results.successes > 0 || had_its_time {
            return other;
        }
        let fix = match self.kind {
            ProbeKind::Startup => "raise startupProbe.failureThreshold until, times periodSeconds, it covers the start",
            _ => "add the same check as a startupProbe with failureThreshold: 60 and periodSeconds: 10, for 10 minutes",
        };
        let fix = format!(
            "if it is still starting then, {fix}; otherwise the probe checks something that the program never provides"
        );
        self.because(format!("{observed}, and it is stopped before the probe has ever passed"), fix)
            .code(Code::SlowStart)
            .likely()
    }
}
