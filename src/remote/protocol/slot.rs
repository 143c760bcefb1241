//! Cluster hash slots: CRC-16/XMODEM of a key name, or of its hash tag, modulo 16,384 (Redis Cluster specification).

/// A hash slot, below [`SLOTS`].
pub type Slot = u16;

/// The number of slots in a cluster.
pub const SLOTS: u16 = 16_384;

const POLYNOMIAL: u16 = 0x1021;

const TABLE: [u16; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 {
                crc << 1
            } else {
                crc << 1 ^ POLYNOMIAL
            };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

fn crc(crc: u16, bytes: &[u8]) -> u16 {
    bytes
        .iter()
        .fold(crc, |crc, &byte| crc << 8 ^ TABLE[usize::from((crc >> 8) as u8 ^ byte)])
}

/// The slot of the key name that consists of these parts.
pub fn slot_of(parts: &[&[u8]]) -> Slot {
    if !parts.iter().any(|part| part.contains(&b'{')) {
        return parts.iter().fold(0, |sum, part| crc(sum, part)) % SLOTS;
    }

    let name = parts.concat();
    let after_brace = name.splitn(2, |&byte| byte == b'{').nth(1).unwrap_or_default();
    let tag_end = after_brace.iter().position(|&byte| byte == b'}');
    let tag = tag_end.filter(|&end| end > 0).map(|end| &after_brace[..end]);
    crc(0, tag.unwrap_or(&name)) % SLOTS
}

/// A hash tag, with its braces, that puts a key into `slot`.
pub(crate) fn tag_for(slot: Slot) -> [u8; 4] {
    tag_without(slot, b"}")
}

/// A hash tag that puts a key into `slot` also for a proxy that finds the last pair of braces with a regular
/// expression.
pub(crate) fn plain_tag_for(slot: Slot) -> [u8; 4] {
    tag_without(slot, b"{}\n\0")
}

fn tag_without(slot: Slot, avoided: &[u8]) -> [u8; 4] {
    // The CRC of two bytes can be inverted by running it backwards. Four CRC values give each slot, and one of them
    // always avoids these few bytes.
    let undo = |crc: u16, _| {
        if crc & 1 == 0 {
            crc >> 1
        } else {
            (crc ^ POLYNOMIAL) >> 1 | 0x8000
        }
    };

    let mut tags = (0..4).map(|high| (0..16).fold(slot + high * SLOTS, undo).to_be_bytes());
    let [first, second] = tags
        .find(|tag| !tag.iter().any(|byte| avoided.contains(byte)))
        .unwrap_or_default();
    [b'{', first, second, b'}']
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_the_specification() {
        assert_eq!(slot_of(&[b"1234", b"56789"]), 0x31C3);
        assert_eq!(slot_of(&[b"{user", b"1000}.following"]), slot_of(&[b"user1000"]));
        assert_eq!(slot_of(&[b"foo{{bar}}zap"]), crc(0, b"{bar") % SLOTS);
        assert_eq!(slot_of(&[b"foo{bar}{zap}"]), slot_of(&[b"bar"]));
        assert_eq!(slot_of(&[b"foo{}{bar}"]), crc(0, b"foo{}{bar}") % SLOTS);
        assert_eq!(slot_of(&[b"foo{bar"]), crc(0, b"foo{bar") % SLOTS);
    }

    #[test]
    fn every_slot_has_a_tag() {
        for slot in 0..SLOTS {
            assert_eq!(slot_of(&[b"dcc:~fills:", &tag_for(slot), b"rest"]), slot);
            let tag = plain_tag_for(slot);
            assert!(
                slot_of(&[&tag]) == slot && !tag[1..3].iter().any(|byte| b"{}\n\0".contains(byte)),
                "{slot}"
            );
        }
    }
}
