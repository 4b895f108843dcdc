#![allow(clippy::unwrap_used)]

use super::*;

#[test]
fn each_format_accepts_and_rejects() {
    let cases: [(&str, &[&str], &[&str]); 20] = [
        ("bsonobjectid", &["507f1f77bcf86cd799439011"], &["507f"]),
        ("byte", &["aGk=", "aGl="], &["", "aGk", "a-k="]),
        ("cidr", &["10.0.0.1/8", "010.0.0.0/08", "::/0"], &["10.0.0.0/33", "10.0.0.0/+8", "10.0.0.0"]),
        ("creditcard", &["4111 1111 1111 1111"], &["4111 1111 1111 1112", "0"]),
        ("date", &["2024-02-29", "0000-01-01"], &["2026-02-29", "20260101", "2026-1-011", "202é-01-1"]),
        (
            "date-time",
            &["9999-12-31T23:59:59Z", "2030-05-06t07:08:09.1234567891z", "0001-01-01T00:00:00+02:00"],
            &["2030-05-06T07:08Z", "2030-05-06T07:08:09+0200", "2030-05-06 07:08:09Z", "2030-05-06T07:08:60Z"],
        ),
        ("duration", &["0", "-1.5h", "2d", "3 weeks", "22 ns"], &["", "1", "1x", "h"]),
        ("email", &["a.b@example.com", "A B <a@b>"], &["a", "a b@c", "a@", "a..b@c"]),
        ("hexcolor", &["#fff", "A0b1C2"], &["#ffff"]),
        ("hostname", &["localhost", "a-b.Example.com", "bücher.de"], &["", "a_b.com", "a.b", "10.0.0.1", "a.com."]),
        ("ipv4", &["10.0.0.1", "010.0.0.1"], &["10.0.0", "::1", "1.2.3.256"]),
        ("ipv6", &["::1"], &["10.0.0.1", "fe80::1%eth0"]),
        ("isbn", &["0321751043", "978-0321751041", "080442957X"], &["0321751044"]),
        ("k8s-short-name", &["a-b"], &["a.b"]),
        ("mac", &["01:02:03:04:05:ab", "0102.0304.05ab"], &["01:02-03:04:05:ab", "01:02"]),
        ("rgbcolor", &["rgb(0, 10,255)"], &["rgb(0,0,256)", "rgb(0,0)"]),
        ("ssn", &["111-11-1111"], &["111111111"]),
        ("uri", &["/a", "https://[::1]:80/a b?c#d", "mailto:a@b"], &["", "a/b", "http://a b", "http://a:b", "/%zz"]),
        ("uuid", &["123E4567e89b-12d3-a456-426614174000"], &["123-e4567e89b12d3a456426614174000"]),
        ("uuid4", &["123e4567-e89b-42d3-a456-426614174000"], &["123e4567-e89b-42d3-c456-426614174000"]),
    ];
    for (format, valid, invalid) in cases {
        let check = check_for(format).unwrap();
        valid.iter().for_each(|text| assert!(check(text), "{format} refuses {text}"));
        invalid.iter().for_each(|text| assert!(!check(text), "{format} accepts {text}"));
    }
    assert!(check_for("password").is_none());
}
