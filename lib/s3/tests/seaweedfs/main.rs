//! The client against a real S3 server on the loopback interface.
#![allow(clippy::unwrap_used)]

mod mock;
mod proxy;

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};

use trellis_s3::{Bucket, Config, Credentials, Error, Upload};
use trellis_test_support::seaweedfs::{self, BUCKET, KEY_ID, SECRET_KEY, SeaweedFs, WRITE_ONLY_KEY_ID};

use crate::proxy::{Cut, Proxy};

const MIB: usize = 1 << 20;

fn config(address: SocketAddr, id: &str, secret: &str) -> Config {
    let credentials = Credentials::from_variables(|name| match name {
        "AWS_ACCESS_KEY_ID" => Some(id.to_owned()),
        "AWS_SECRET_ACCESS_KEY" => Some(secret.to_owned()),
        _ => None,
    });
    let mut config = Config::new(credentials.unwrap().unwrap());
    config.endpoint = Some(format!("http://{address}").parse().unwrap());
    config
}

fn bucket_at(address: SocketAddr) -> Bucket {
    Bucket::new(&config(address, KEY_ID, SECRET_KEY), BUCKET).unwrap()
}

/// Its period is prime, so all parts and ranges differ.
fn data(length: usize) -> Vec<u8> {
    let mut data = (0..251).collect::<Vec<u8>>().repeat(length.div_ceil(251));
    data.truncate(length);
    data
}

fn write(bucket: &Bucket, key: &str, data: &[u8]) -> Upload {
    let upload = bucket.upload(key).unwrap();
    (&upload).write_all(data).unwrap();
    upload
}

fn read(bucket: &Bucket, key: &str) -> Vec<u8> {
    let mut object = bucket.open(key).unwrap();
    let (mut all, mut buffer) = (Vec::new(), vec![0; 300_000]);
    while let length @ 1.. = object.read_at(&mut buffer, all.len() as u64).unwrap() {
        all.extend_from_slice(&buffer[..length]);
    }
    all
}

/// One test, because the server takes seconds to start.
#[test]
fn seaweedfs_stores_whole_objects_or_nothing() {
    let Some(program) = seaweedfs::program() else {
        eprintln!("SKIPPED: seaweedfs_stores_whole_objects_or_nothing: {}", seaweedfs::NOT_INSTALLED);
        return;
    };
    let ports = std::array::from_fn(|_| trellis_test_support::ports::reserve().unwrap().port());
    let server = &SeaweedFs::start(&program, None, Ipv4Addr::LOCALHOST.into(), ports);
    a_cancelled_upload_is_aborted(server);
    std::thread::scope(|scope| {
        // It mostly waits between retries.
        scope.spawn(|| a_broken_upload_keeps_the_old_object(server));
        objects_round_trip(server);
        lost_connections_are_retried(server);
        a_listing_has_all_pages(server);
        errors_name_their_cause(server);
    });
    assert_eq!(server.uploads(), [""; 0]);
}

fn a_cancelled_upload_is_aborted(server: &SeaweedFs) {
    let bucket = bucket_at(server.address);
    let upload = write(&bucket, "cancelled", b"data");
    assert_eq!(server.uploads().len(), 1);
    drop(bucket.cancel_on_drop());
    assert!(matches!(upload.finish(), Err(Error::Cancelled)));
    assert_eq!((server.uploads(), server.keys("cancelled")), (vec![], vec![]));
}

fn a_broken_upload_keeps_the_old_object(server: &SeaweedFs) {
    let bucket = bucket_at(Proxy::start(server.address, Cut::At("partNumber=2&"), usize::MAX).address);
    write(&bucket, "broken", b"old").finish().unwrap();
    let error = write(&bucket, "broken", &data(17 * MIB)).finish().unwrap_err();
    assert!(matches!(error, Error::Connection { .. }), "{error}");
    assert_eq!(server.request("GET", "/broken"), "old");
}

fn objects_round_trip(server: &SeaweedFs) {
    let (bucket, key) = (bucket_at(server.address), "trip/a b+%41#é.backup");
    assert!(!bucket.exists(key).unwrap());
    for length in [1, 8 * MIB, 24 * MIB + 1] {
        let data = data(length);
        assert_eq!(write(&bucket, key, &data).finish().unwrap(), length as u64);
        assert!(read(&bucket, key) == data, "{length}");
    }
    assert_eq!(server.keys("trip/"), [key]);
    assert_eq!(bucket.list("trip/").unwrap()[0].bytes, 24 * MIB as u64 + 1);

    write(&bucket, key, b"old").finish().unwrap();
    let mut opened = bucket.open(key).unwrap();
    write(&bucket, key, b"new").finish().unwrap();
    assert!(matches!(opened.read_at(&mut [0], 0), Err(Error::Replaced)));
    bucket.delete(key).unwrap();
    bucket.delete(key).unwrap();
    assert!(!bucket.exists(key).unwrap());
}

fn lost_connections_are_retried(server: &SeaweedFs) {
    let data = data(9 * MIB);
    let cuts = [Cut::AfterBytes(MIB), Cut::At("<CompleteMultipartUploadResult"), Cut::AfterBytes(MIB)];
    let proxies = cuts.map(|cut| Proxy::start(server.address, cut, 1));
    let [part, completion, download] = proxies.each_ref().map(|proxy| bucket_at(proxy.address));
    for (bucket, key) in [(part, "retried-part"), (completion, "retried-completion")] {
        write(&bucket, key, &data).finish().unwrap();
        assert!(read(&download, key) == data, "{key}");
    }
    assert_eq!(proxies.map(|proxy| proxy.remaining_cuts()), [0; 3]);
}

fn a_listing_has_all_pages(server: &SeaweedFs) {
    server.request("PUT", "/paged/ours-[0001-0260]");
    server.request("PUT", "/{paged/theirs,paged/ours-nested/ours-1,paged-too/ours-1}");
    let proxy = Proxy::start(server.address, Cut::At("continuation-token="), 1);
    let expected: Vec<_> = (1..=260).map(|number| format!("ours-{number:04}")).collect();
    let listed = bucket_at(proxy.address).list("paged/ours-").unwrap();
    assert_eq!(listed.into_iter().map(|object| object.name).collect::<Vec<_>>(), expected);
    assert_eq!(proxy.remaining_cuts(), 0, "there was no second page");
}

fn errors_name_their_cause(server: &SeaweedFs) {
    let closed = trellis_test_support::ports::reserve().unwrap();
    for (config, bucket, why) in [
        (config(server.address, KEY_ID, SECRET_KEY), BUCKET, "the object does not exist"),
        (config(server.address, KEY_ID, SECRET_KEY), "missing", "does not exist"),
        (config(server.address, KEY_ID, "wrong"), BUCKET, "the secret access key is wrong"),
        (config(server.address, "UNKNOWN", SECRET_KEY), BUCKET, "the access key ID is unknown"),
        (config(closed, KEY_ID, SECRET_KEY), BUCKET, "Connection refused"),
    ] {
        let error = Bucket::new(&config, bucket).unwrap().open("absent").err().unwrap().to_string();
        assert!(error.contains(why), "{error}");
    }
    let write_only = Bucket::new(&config(server.address, WRITE_ONLY_KEY_ID, SECRET_KEY), BUCKET).unwrap();
    write(&write_only, "write-only", b"data").finish().unwrap();
    assert!(write_only.exists("write-only").unwrap_err().is_access_denied());
}
