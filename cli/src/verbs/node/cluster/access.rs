//! Tells the user who can log in again after a restore or a recovery.

use trellis_proto::recovery::RestoredAccess;

use crate::output::escaped;

pub fn describe(access: &RestoredAccess) -> String {
    let mut text = match (access.kept_revocations, access.readmitted.is_empty()) {
        (true, true) => "This member's revocations were kept.\n",
        (true, false) => "This member's revocations were kept, but restored objects give access back to:\n",
        (false, _) => {
            "Warning: this machine may lack the cluster's latest revocations; it kept those that it had. These can log \
             in, as can anyone who got a certificate later, and any unexpired token of a restored ServiceAccount:\n"
        }
    }
    .to_owned();
    for holder in &access.readmitted {
        text += &format!("  {}\n", escaped(holder).replace('\n', " "));
    }
    if access.unlisted > 0 {
        text += &format!("  and {} more\n", access.unlisted);
    }
    if !access.kept_revocations {
        text += "Repeat later revocations with `trellis auth revoke-user` and `trellis cluster admin revoke`, and later \
                 deletions of bindings, token Secrets and Nodes. Earlier join tokens are no longer valid.\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holder_gets_one_line() {
        let kept = RestoredAccess { kept_revocations: true, ..RestoredAccess::default() };
        assert_eq!(describe(&kept), "This member's revocations were kept.\n");
        let readmitted = vec!["user \"jane\"".to_owned(), "a\n\x1b[2J".to_owned()];
        let text = describe(&RestoredAccess { kept_revocations: false, readmitted, unlisted: 3 });
        assert!(text.starts_with("Warning:") && text.contains("  user \"jane\"\n  a ^[[2J\n  and 3 more\n"), "{text}");
    }
}
