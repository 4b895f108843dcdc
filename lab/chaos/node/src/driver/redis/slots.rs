//! Key names that reach every shard of a Redis Cluster, which gives each shard ranges of hash slots.

const SLOTS: u32 = 16_384;
/// How far a key's slot may be from its place. A wider window takes fewer attempts to hit.
const WINDOW: u32 = 64;

/// The first key is `base`. The others have hash tags that spread them evenly over the slots, whatever `base` is.
pub(super) fn key_names(base: &str, keys: u32) -> Vec<String> {
    let tagged = |key: u32| {
        let place = (2 * key - 1) * SLOTS / (2 * (keys - 1));
        let tag = (0..u32::MAX).find(|tag| slot(&tag.to_string()).abs_diff(place) < WINDOW);
        format!("{base}:{{{}}}", tag.unwrap_or(key))
    };
    std::iter::once(base.to_owned()).chain((1..keys).map(tagged)).collect()
}

/// CRC-16/XMODEM, as the cluster specification defines the slot of a hash tag.
fn slot(tag: &str) -> u32 {
    let mut crc: u16 = 0;
    for byte in tag.bytes() {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
        }
    }
    u32::from(crc) % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_keys_reach_every_one_of_equal_shards() {
        assert_eq!(slot("123456789"), 0x31c3);
        assert_eq!(key_names("k", 1), ["k"]);
        for (keys, most_shards) in [(2, 1), (16, 15), (40, 20), (64, 32)] {
            let names = key_names("k", keys);
            let slots: BTreeSet<u32> = names[1..].iter().map(|name| slot(&name[3..name.len() - 1])).collect();
            for shards in 1..=most_shards {
                let reached: BTreeSet<u32> = slots.iter().map(|slot| slot * shards / SLOTS).collect();
                assert_eq!(reached.len(), shards as usize, "{keys} keys");
            }
        }
    }
}
