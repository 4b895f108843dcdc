//! Why a container could not be made, in one sentence. libcontainer wraps an error once a process
//! it passes through, and tells each of them in its log besides; what a person needs is the
//! innermost cause, once. Pure.

/// What libcontainer's processes put before the error of the one below.
const WRAPPERS: [&str; 4] = [
    "failed to create container: ",
    "exec process failed with error ",
    "error in executing process : ",
    "failed to execute: ",
];

/// The sentence for libcontainer's error (with its sources) and the first of the events it logged.
pub(crate) fn concise(error: &str, events: &str) -> String {
    let mut cause = error.trim();
    while let Some(inner) = WRAPPERS.iter().find_map(|w| cause.strip_prefix(w)) {
        cause = inner.trim_start();
    }
    // Whether it could clean up at once: the shim does that again.
    cause = cause.split(". error during cleanup: ").next().unwrap_or(cause);
    // The program is missing or unfit: `payload` says it all.
    if cause.starts_with("exec: ") {
        return cause.to_owned();
    }
    // The first event is the innermost; the others are its echo on the way out.
    let first = without_debug_output(events.split("; ").next().unwrap_or_default().trim());
    if first.is_empty() || cause.contains(&first) {
        return format!("cannot create the container: {cause}");
    }
    format!("cannot create the container: {cause}: {first}")
}

/// libcontainer logs structs and fields with `Debug`. Keeps the text before them, a mount's destination, and the cause.
fn without_debug_output(event: &str) -> String {
    let is_debug = |word: &str| word.contains(['{', '=']) || word == "Mount" || word.starts_with("Some(");
    if !event.split(' ').any(is_debug) {
        return event.to_owned();
    }
    let quoted_after = |key: &str| event.split_once(key)?.1.split('"').next();
    let is_errno =
        |word: &&str| word.len() > 2 && word.starts_with('E') && word.bytes().all(|b| b.is_ascii_uppercase());
    let cause = quoted_after("message: \"")
        .or_else(|| event.split(|c: char| !c.is_ascii_alphanumeric()).find(is_errno))
        .or_else(|| Some(event.rsplit_once("}: ")?.1).filter(|rest| !rest.split(' ').any(is_debug)));
    let words = event.split(' ').take_while(|word| !is_debug(word)).chain(quoted_after("destination: \""));
    let text = words.collect::<Vec<_>>().join(" ");
    cause.map_or_else(|| text.clone(), |cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRAPPED: &str = "failed to create container: exec process failed with error error in executing process : ";

    #[test]
    fn a_missing_or_unfit_program_is_told_as_runc_tells_it() {
        for cause in [
            "exec: \"nothing\": executable file not found in $PATH",
            "exec: \"/no/such\": stat /no/such: no such file or directory",
            "exec: \"/etc/passwd\": permission denied",
        ] {
            assert_eq!(concise(&format!("{WRAPPED}{cause}"), "failed to initialize container process; x"), cause);
        }
    }

    #[test]
    fn a_step_is_told_with_its_innermost_event_and_nothing_twice() {
        let events = "failed to canonicalize \"/x\": No such file or directory (os error 2); failed to mount Mount {}; \
                      failed to initialize container process: failed to prepare rootfs";
        assert_eq!(
            concise(&format!("{WRAPPED}failed to prepare rootfs"), events),
            "cannot create the container: failed to prepare rootfs: failed to canonicalize \"/x\": No such file or \
             directory (os error 2)"
        );
        assert_eq!(concise("failed to create container: x", ""), "cannot create the container: x");
        assert_eq!(concise("x. error during cleanup: busy", "y"), "cannot create the container: x: y");
        assert_eq!(concise("x: y", "y; z"), "cannot create the container: x: y");
    }

    #[test]
    fn debug_structures_are_left_out() {
        for (event, wanted) in [
            (
                r#"failed to mount Mount { destination: "/www", typ: Some("bind") }: io error"#,
                "failed to mount /www: io error",
            ),
            ("failed to set capabilities err=Nix(EPERM)", "failed to set capabilities: EPERM"),
            (
                r#"failed to open err=Os { code: 2, kind: NotFound, message: "No such file" }"#,
                "failed to open: No such file",
            ),
        ] {
            assert_eq!(without_debug_output(event), wanted);
        }
    }
}
