//! Has no code. Its manifest gives every crate of the workspace the same features of its dependencies.
