//! Headless Chromium, driven through the DevTools protocol over a pipe, in a network namespace with only loopback.

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use trellis_lab_core::base::wait;
use trellis_proto::patience::stretched;

use crate::cluster::{LIMIT, wait_for};

/// Chromium starts slowly on a loaded machine.
const CALL_LIMIT: Duration = Duration::from_secs(180);
const POLL_PERIOD: Duration = Duration::from_millis(150);
/// Chromium reads commands from descriptor 3 and writes replies to 4.
const LAUNCHER: &str = r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null"#;
const FLAGS: &[&str] = &[
    "--remote-debugging-pipe",
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-extensions",
    "--disable-sync",
    "--window-size=1440,1000",
];

/// Runs `body` on a thread whose sockets and child processes have no network but their own loopback.
pub fn on_loopback_only<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    let confined = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        body()
    };
    thread::scope(|scope| scope.spawn(confined).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

pub struct Browser {
    child: Child,
    messages: Receiver<Value>,
    next_id: u64,
    session: Option<String>,
    /// Uncaught exceptions and violations of the Content Security Policy.
    pub errors: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Call it within [`on_loopback_only`].
    pub fn start(chromium: &Path) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", LAUNCHER]).arg(chromium).args(FLAGS);
        if nix::unistd::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        command.arg(format!("--user-data-dir={}", profile.path().display())).arg("about:blank");
        command.env("HOME", profile.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap());
        let (sender, messages) = mpsc::channel();
        thread::spawn(move || {
            for message in replies.split(0).map_while(Result::ok) {
                let _ = sender.send(serde_json::from_slice(&message).unwrap());
            }
        });

        let mut browser = Self { child, messages, next_id: 0, session: None, errors: Vec::new(), _profile: profile };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attached = browser.call("Target.attachToTarget", json!({"targetId": target["targetId"], "flatten": true}));
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser
    }

    /// Returns the whole reply, which has `result` or `error`.
    fn request(&mut self, method: &str, params: Value) -> Value {
        self.next_id += 1;
        let mut request = json!({"id": self.next_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        self.child.stdin.as_mut().unwrap().write_all(format!("{request}\0").as_bytes()).unwrap();
        let deadline = Instant::now() + stretched(CALL_LIMIT);
        loop {
            let message = self.messages.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let message = message.unwrap_or_else(|error| panic!("Chromium did not answer {method}: {error}"));
            if message["id"] == self.next_id {
                return message;
            }
            if message["method"] == "Runtime.exceptionThrown" || message["params"]["entry"]["source"] == "security" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        let mut reply = self.request(method, params);
        assert!(reply["error"].is_null(), "{method}: {reply}");
        reply["result"].take()
    }

    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
        self.wait_until(&format!("location.href === {} && document.readyState === 'complete'", json!(url)));
    }

    pub fn resize(&mut self, width: u32, height: u32) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// The value of a JavaScript expression; null if it throws.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let mut reply = self.request("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}));
        reply["result"]["result"]["value"].take()
    }

    #[track_caller]
    pub fn wait_until(&mut self, expression: &str) {
        let waited = wait::until_true(expression, stretched(LIMIT * 2), || {
            let holds = self.evaluate(&format!("Boolean({expression})")) == true;
            if !holds {
                thread::sleep(POLL_PERIOD);
            }
            holds
        });
        if let Err(error) = waited {
            let page = self.evaluate("document.body.innerText.slice(0, 6000)");
            panic!("{error}\nerrors: {:?}\npage:\n{}", self.errors, page.as_str().unwrap_or_default());
        }
    }

    #[track_caller]
    pub fn wait_for(&mut self, selector: &str) {
        self.wait_until(&query(selector));
    }

    #[track_caller]
    pub fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait_until(&format!("{}.textContent.includes({})", query(selector), json!(text)));
    }

    /// Not by coordinates: a live page may move between measuring and clicking.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        self.wait_until(&format!("{0}.checkVisibility() && ({0}.click(), true)", query(selector)));
    }

    /// Presses a key, such as `n` or `Enter`, as a user would.
    pub fn press(&mut self, key: &str) {
        let text = match key {
            "Enter" => "\r",
            _ if key.len() == 1 => key,
            _ => "",
        };
        self.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "key": key, "text": text}));
        self.call("Input.dispatchKeyEvent", json!({"type": "keyUp", "key": key}));
    }
}

fn query(selector: &str) -> String {
    format!("document.querySelector({})", json!(selector))
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium exits when its pipe closes.
        drop(self.child.stdin.take());
        wait_for(&mut self.child, LIMIT);
    }
}
