//! Empty: display-more, a dependency of openraft, declares this crate and names nothing in it.
