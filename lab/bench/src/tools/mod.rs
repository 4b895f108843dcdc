//! `trellis check`, and the data checks of chaos tests.

pub(crate) mod check;
pub(crate) mod data_checker;
pub(crate) mod data_clients;
