//! Loop devices: block devices that are backed by an image file.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode};

use crate::SandboxError;
use crate::error::check;

const LOOP_SET_STATUS64: libc::Ioctl = 0x4C04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4C05;
const LOOP_SET_CAPACITY: libc::Ioctl = 0x4C07;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Another process can take a free device before this one has configured it.
const ATTACH_ATTEMPTS: usize = 256;
/// The size of a fenced device: only the boot sector, which no file system writes.
const FENCED_BYTES: u64 = 512;

/// `struct loop_info64` of linux/loop.h.
#[derive(Default)]
#[repr(C)]
struct Info {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encryption: [u32; 2],
    flags: u32,
    unused: [u64; 22],
}

/// `struct loop_config` of linux/loop.h.
#[repr(C)]
struct Config {
    fd: u32,
    block_size: u32,
    info: Info,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Config>() == 304);

/// An open loop device. It detaches itself when it is neither open nor mounted.
#[derive(Debug)]
pub struct LoopDevice {
    file: File,
    path: PathBuf,
}

impl LoopDevice {
    /// The device of `image`. An attached one is reused, because two file systems on one image would corrupt it.
    pub fn open(image: &Path) -> Result<Self, SandboxError> {
        match Self::find(image)? {
            Some(device) => Ok(device),
            None => Self::attach(image).map_err(|e| SandboxError::new("attach a loop device to", image.display(), e)),
        }
    }

    /// The device that `image` is attached to, unless it is [fenced](Self::fence).
    pub fn find(image: &Path) -> Result<Option<Self>, SandboxError> {
        let mut devices = Self::backed_by(image)?.into_iter();
        Ok(devices.find(|(info, _)| info.size_limit != FENCED_BYTES).map(|(_, device)| device))
    }

    /// All devices of `image` and of its hard links of the same name, including fenced ones.
    pub fn all(image: &Path) -> Result<Vec<Self>, SandboxError> {
        Ok(Self::backed_by(image)?.into_iter().map(|(_, device)| device).collect())
    }

    fn backed_by(image: &Path) -> Result<Vec<(Info, Self)>, SandboxError> {
        let error = |e| SandboxError::new("find the loop device of", image.display(), e);
        let metadata = fs::metadata(image).map_err(error)?;
        let mut devices = Vec::new();
        for entry in fs::read_dir("/sys/block").map_err(error)? {
            let entry = entry.map_err(error)?;
            // The path is as seen from another mount namespace, so only its last component can be compared.
            let Ok(backing) = fs::read_to_string(entry.path().join("loop/backing_file")) else { continue };
            let backing = backing.trim_end().trim_end_matches(" (deleted)");
            if Path::new(backing).file_name() != image.file_name() {
                continue;
            }
            let found =
                Self::named(&entry.file_name().to_string_lossy()).and_then(|device| Ok((device.info()?, device)));
            let (info, device) = match found {
                Ok(found) => found,
                // It was detached meanwhile.
                Err(e) if matches!(e.raw_os_error(), Some(libc::ENXIO | libc::ENOENT)) => continue,
                Err(e) => return Err(error(e)),
            };
            if (info.device, info.inode) == (metadata.dev(), metadata.ino()) {
                devices.push((info, device));
            }
        }
        Ok(devices)
    }

    /// The device node, such as `/dev/loop3`.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the device as large as its image is now.
    pub(crate) fn refresh_size(&self) -> Result<(), SandboxError> {
        // SAFETY: this ioctl takes no argument.
        let result = unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_SET_CAPACITY, 0) };
        check(result).map(drop).map_err(|e| SandboxError::new("resize", self.path.display(), e))
    }

    /// Makes all further I/O fail, so that the image can get a new device while this one is still mounted somewhere.
    pub fn fence(&self) -> Result<(), SandboxError> {
        let shrink = || {
            let info = Info { size_limit: FENCED_BYTES, ..self.info()? };
            // SAFETY: the ioctl reads one `loop_info64`, which `Info` is, and `info` outlives the call.
            check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_SET_STATUS64, &raw const info) })
        };
        shrink().map(drop).map_err(|e| SandboxError::new("fence", self.path.display(), e))
    }

    fn info(&self) -> io::Result<Info> {
        let mut info = Info::default();
        // SAFETY: the ioctl writes one `loop_info64`, which `Info` is, and `info` outlives the call.
        check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) })?;
        Ok(info)
    }

    fn attach(image: &Path) -> io::Result<Self> {
        let image = File::options().read(true).write(true).open(image)?;
        let control = File::options().read(true).write(true).open("/dev/loop-control")?;
        let config = Config {
            fd: image.as_raw_fd().cast_unsigned(),
            block_size: 0,
            info: Info { flags: LO_FLAGS_AUTOCLEAR, ..Info::default() },
            reserved: [0; 8],
        };
        for _ in 0..ATTACH_ATTEMPTS {
            // SAFETY: this ioctl takes no argument.
            let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE, 0) })?;
            let configured = Self::named(&format!("loop{number}")).and_then(|device| {
                // SAFETY: the ioctl reads one `loop_config`, which `Config` is, and `config` outlives the call.
                check(unsafe { libc::ioctl(device.file.as_raw_fd(), LOOP_CONFIGURE, &raw const config) })?;
                Ok(device)
            });
            match configured {
                Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
                result => return result,
            }
        }
        Err(io::Error::from_raw_os_error(libc::EBUSY))
    }

    /// Creates the device node where `/dev` is not a devtmpfs.
    fn named(name: &str) -> io::Result<Self> {
        let path = Path::new("/dev").join(name);
        if !path.exists() {
            let numbers = fs::read_to_string(format!("/sys/block/{name}/dev"))?;
            let device = parse_device(&numbers).ok_or(io::ErrorKind::InvalidData)?;
            match rustix::fs::mknodat(CWD, &path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device) {
                Ok(()) | Err(rustix::io::Errno::EXIST) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(Self { file: File::options().read(true).write(true).open(&path)?, path })
    }
}

/// Whether a path such as `/dev/loop3` names a [fenced](LoopDevice::fence) loop device.
#[must_use]
pub fn is_fenced(device: &Path) -> bool {
    let name = device.file_name().unwrap_or_default();
    let limit = fs::read_to_string(Path::new("/sys/block").join(name).join("loop/sizelimit"));
    limit.is_ok_and(|limit| limit.trim().parse() == Ok(FENCED_BYTES))
}

fn parse_device(numbers: &str) -> Option<u64> {
    let (major, minor) = numbers.trim().split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}
