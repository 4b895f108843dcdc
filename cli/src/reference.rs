//! Keeps docs/reference/cli.md in step with the clap definitions.

use trellis_test_support::command_reference::Page;

#[test]
fn the_reference_page_is_current() {
    let page = Page {
        path: "docs/reference/cli.md",
        package: env!("CARGO_PKG_NAME"),
        title: "Command-line reference",
        introduction: "`trellis` follows kubectl's commands and flags. \
                       [Manifests](../migrate/manifests.md) describes what `-f` reads.",
    };
    page.assert_current(crate::cli::command());
}
