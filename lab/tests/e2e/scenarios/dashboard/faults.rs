//! The buttons of `trellis-lab dashboard`, and the page without a quorum.

use trellis_lab_core::{
    backend::{Backend, Power},
    base::wait,
};

use super::{button, card, in_panel, open_node, shell_pod, wipe_question, with_browser};
use crate::{
    browser::Browser,
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

pub(super) fn every_fault(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.wait_all_nodes_ready();
    with_browser(cluster, |browser| {
        network_faults(browser);
        activity_names_a_crash_and_a_wipe(cluster, browser);
        a_double_click_is_one_click(cluster, browser);
        a_lost_quorum(cluster, browser);
        a_wipe_says_what_it_does_to_the_quorum(browser);
        cluster.wait_all_nodes_ready();
        cluster.api.apply(&shell_pod("after", "true")).unwrap();
        browser.wait_for(".pod[data-key='Pod/default/after']");
        assert_eq!(browser.evaluate("toast.textContent"), "");
    })
}

fn wait_ready(browser: &mut Browser, node: &str) {
    browser.wait_for(&format!("{}.ok:not(.down)", card(node)));
}

fn start(browser: &mut Browser, node: &str) {
    browser.click(&button(node, "start"));
    browser.wait_for(&button(node, "kill"));
    wait_ready(browser, node);
}

fn wipe(browser: &mut Browser, node: &str) {
    open_node(browser, node);
    browser.evaluate("window.confirm = () => true");
    browser.click(&in_panel("wipe"));
    browser.wait_for_text(&card(node), "wiped");
    browser.wait_for(&in_panel("wipe"));
}

fn network_faults(browser: &mut Browser) {
    for (fault, badge, undo) in
        [("pause", "paused", button("n5", "resume")), ("partition", "partitioned", "#heal".to_owned())]
    {
        browser.click(&button("n5", fault));
        browser.wait_for_text(&card("n5"), badge);
        browser.wait_for_text(&card("n5"), "Unreachable");
        browser.click(&undo);
        wait_ready(browser, "n5");
    }

    open_node(browser, "n5");
    for (action, badge) in [("loss", "10% loss"), ("delay", "100 ms delay"), ("one-way", "one-way partition")] {
        browser.click(&in_panel(action));
        browser.wait_for_text(&card("n5"), badge);
        browser.wait_for(&in_panel(action));
    }
    browser.click("#heal[aria-disabled=false]");
    browser.wait_until("!document.querySelector('.badge.fault')");
    wait_ready(browser, "n5");
}

fn activity_names_a_crash_and_a_wipe(cluster: &Cluster, browser: &mut Browser) {
    let restarts = || cluster.lab.daemons("n4").unwrap().iter().map(|daemon| daemon.restarts).sum::<u32>();
    let before = restarts();
    open_node(browser, "n4");
    browser.click(&in_panel("crash"));
    wait::until_true("the agent's restart", LIMIT, || restarts() > before).unwrap();
    browser.wait_for_text("#activity", "Lab: node-agent on n4 crashed");
    wipe(browser, "n4");
    browser.wait_for_text("#activity", "Lab: n4 is off, and its disk is wiped");
    assert_eq!(browser.evaluate("activity.textContent.match(/Lab: n4 is/g).length"), 1);
    start(browser, "n4");
}

/// The second click comes 300 ms after the first, by the page's clock, and lands on whatever the button has become.
fn a_double_click_is_one_click(cluster: &Cluster, browser: &mut Browser) {
    browser.wait_for(&button("n5", "kill"));
    browser.evaluate(&format!(
        "{{ const kill = document.querySelector({:?});
            window.faults = [];
            const send = fetch;
            window.fetch = (url, options) => (url === 'api/fault' && faults.push(options.body), send(url, options));
            kill.click();
            setTimeout(() => {{ kill.click(); window.hasClickedTwice = true; }}, 300); }}",
        button("n5", "kill")
    ));
    browser.wait_until("window.hasClickedTwice");
    browser.wait_for(&button("n5", "start"));
    assert_eq!(browser.evaluate("faults.length"), 1);
    assert_eq!(cluster.lab.power("n5").unwrap(), Power::Off);
    start(browser, "n5");
}

fn a_lost_quorum(cluster: &Cluster, browser: &mut Browser) {
    for node in ["n1", "n2"] {
        browser.click(&button(node, "kill"));
    }
    browser.wait_for_text("#banners", "has no quorum. n1 or n2 must return.");
    assert_eq!(browser.evaluate("document.querySelectorAll('#totals .ok, .node.ok, .leader').length"), 0);
    browser.wait_for_text(&format!("{} .status", card("n1")), "Off");

    // These reads hang, and would keep the fault from a connection for longer than the test waits.
    open_node(browser, "n1");
    browser.wait_for(&in_panel("start"));
    browser.evaluate(
        "import('./api.js').then(({ get }) => {
            window.reads = new AbortController();
            for (let n = 0; n < 60; n++) get(`status/Node//absent${n}`, reads.signal).catch(() => {});
        })",
    );
    browser.wait_until("window.reads");
    browser.click(&in_panel("start"));
    wait::until_true("the start of n1", LIMIT, || cluster.lab.power("n1").unwrap() == Power::On).unwrap();
    browser.evaluate("reads.abort()");

    // In the same picture as the banner's end, and not after the next check.
    browser.wait_for("#banners:empty");
    let shown = browser.evaluate("(totals.textContent + overview.querySelector('section').textContent).toLowerCase()");
    assert!(!shown.as_str().unwrap().contains("no quorum"), "{shown}");
    start(browser, "n2");
}

fn a_wipe_says_what_it_does_to_the_quorum(browser: &mut Browser) {
    let harmless = wipe_question(browser, "n1");
    assert!(!harmless.contains("quorum") && !harmless.contains("not fully searched"), "{harmless}");
    wipe(browser, "n1");
    let fatal = wipe_question(browser, "n2");
    assert!(fatal.contains("The quorum is lost for good"), "{fatal}");
    start(browser, "n1");
}
