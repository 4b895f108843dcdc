//! The signatures that libcontainer's checkpoint code compiles against. Trellis takes no checkpoints, and the real crate
//! builds a second protobuf implementation and its compiler.
#![forbid(unsafe_code)]
#![allow(missing_docs)]

use std::io;
use std::os::fd::RawFd;

#[derive(Clone, Debug)]
pub enum CgMode {}

/// Has no values, so no method but `new` can be called.
pub enum Criu {}

macro_rules! setters {
    ($($name:ident($($argument:ty),*);)*) => {
        $(pub fn $name(&mut self, $(_: $argument),*) { match *self {} })*
    };
}

impl Criu {
    pub fn new() -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "Trellis is built without checkpoint support"))
    }

    pub fn get_criu_version(&mut self) -> io::Result<u32> {
        match *self {}
    }

    pub fn dump(&mut self) -> io::Result<()> {
        match *self {}
    }

    setters! {
        add_external(String);
        cgroups_mode(CgMode);
        set_empty_net_ns(bool);
        set_ext_unix_sk(bool);
        set_external_mount(String, String);
        set_file_locks(bool);
        set_images_dir_fd(RawFd);
        set_leave_running(bool);
        set_link_remap(bool);
        set_log_file(String);
        set_log_level(i32);
        set_manage_cgroups(bool);
        set_orphan_pts_master(bool);
        set_page_server(String, i32);
        set_pid(i32);
        set_root(String);
        set_shell_job(bool);
        set_tcp_established(bool);
        set_tcp_skip_in_flight(bool);
        set_work_dir_fd(RawFd);
    }
}

pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
