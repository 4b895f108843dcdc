//! The page on a telephone.

use serde_json::json;
use trellis_lab_core::cluster::workload::web;

use super::{in_panel, open_node};
use crate::{browser::Browser, cluster::Cluster};

/// The visible elements that reach beyond the screen, or have more text than they show.
const OVERFLOWING: &str = "[...document.querySelectorAll('body *')].filter((each) => {
    if (!each.checkVisibility() || each.closest('.unseen, #skip, select')) return false;
    const isCut = getComputedStyle(each).overflowX !== 'visible' && each.scrollWidth > each.clientWidth;
    return isCut || each.getBoundingClientRect().right > innerWidth;
}).map((each) => each.outerHTML.slice(0, 120))";

/// The page must show a policy's arrow.
pub(super) fn everything_fits(cluster: &Cluster, browser: &mut Browser) {
    let name = "x".repeat(60);
    for object in [web::deployment(&name, 1), web::service(&name)] {
        cluster.api.apply(&object).unwrap();
    }
    browser.resize(400, 800);
    browser.wait_for("#edges text.beside");
    // A generated name has only the start of its owner's.
    browser.wait_for(&format!(".pod.ok[data-key*={}]", &name[..50]));
    assert_eq!(browser.evaluate(OVERFLOWING), json!([]));
    browser.click(&format!("main [data-key='Service/default/{name}']"));
    browser.wait_for_text("[data-section=Status]", "ClusterIP");
    assert_eq!(browser.evaluate(OVERFLOWING), json!([]));
    browser.press("Escape");
    cluster.trellis(&["delete", &format!("deployment/{name}"), &format!("service/{name}")]).ok();

    a_panel_keeps_the_focus_and_hides_no_error(browser);
    browser.resize(1440, 1000);
}

fn a_panel_keeps_the_focus_and_hides_no_error(browser: &mut Browser) {
    open_node(browser, "n5");
    for _ in 0..40 {
        browser.press("Tab");
        assert_eq!(browser.evaluate("document.activeElement.matches('body, aside, #details *')"), true);
    }

    // The lab refuses this, and the banner is that of a page that has lost its server.
    let loss = format!("document.querySelector({:?})", in_panel("loss"));
    browser.wait_until(&format!("({loss}.choice.fault.percent = 200, {loss}.click(), true)"));
    browser.wait_for_text("#toast", "failed");
    browser.evaluate("import('./model.js').then(({ state }) => { window.state = state; })");
    browser.wait_until("(state.offline = 'Stopped', state.changed(), banners.textContent.includes('Stopped'))");
    let is_above = "[toast, banners].every((each) =>
        each.getBoundingClientRect().top >= 0 && each.getBoundingClientRect().bottom <= details.getBoundingClientRect().top)";
    browser.wait_until(&format!("(document.querySelector('aside').scrollTop = 0, {is_above})"));
    browser.evaluate("state.offline = ''");
    browser.click("#toast button");
    browser.press("Escape");
    browser.wait_for(".node-head:focus");
}
