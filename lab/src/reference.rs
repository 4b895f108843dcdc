//! Keeps docs/reference/lab-cli.md in step with the clap definitions.

use clap::CommandFactory;
use trellis_test_support::command_reference::Page;

#[test]
fn the_reference_page_is_current() {
    let page = Page {
        path: "docs/reference/lab-cli.md",
        package: env!("CARGO_PKG_NAME"),
        title: "Lab command-line reference",
        introduction: "`trellis-lab` runs [a cluster on one machine](../lab/lab.md) and injects faults into it. \
                       Commands that need root run themselves through sudo.",
    };
    page.assert_current(crate::args::Args::command());
}
