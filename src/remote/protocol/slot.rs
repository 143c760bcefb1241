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

/// Four characters that flip these bits of a name's slot, if they replace four zeros at its end. Every release must
/// choose the same ones.
pub(crate) fn suffix_for(difference: Slot) -> Option<[u8; 4]> {
    // A CRC is linear, so the last two bytes can select any slot. The two before them vary until all are plain text.
    let mut pairs = (b'a'..=b'z').flat_map(|first| (b'a'..=b'z').map(move |second| [first, second]));
    pairs.find_map(|[first, second]| {
        let [_, high, low, _] = tag_for(difference ^ (crc(0, &[first, second, 0, 0]) % SLOTS));
        let is_plain = [high, low].iter().all(|byte| (b'!'..b'{').contains(byte));
        is_plain.then_some([first, second, high, low])
    })
}

/// The two bytes that have this CRC, found by running it backwards.
const fn invert(mut crc: u16) -> u16 {
    let mut bit = 0;
    while bit < 16 {
        crc = if crc & 1 == 0 {
            crc >> 1
        } else {
            (crc ^ POLYNOMIAL) >> 1 | 0x8000
        };
        bit += 1;
    }
    crc
}

/// [`invert`] for each value of a CRC's high byte, and of its low byte. A CRC is linear, so the two combine by XOR.
static INVERSES: [[u16; 256]; 2] = {
    let mut tables = [[0; 256]; 2];
    let mut byte = 0;
    while byte < 256 {
        tables[0][byte] = invert((byte as u16) << 8);
        tables[1][byte] = invert(byte as u16);
        byte += 1;
    }
    tables
};

#[inline]
fn tag_without(slot: Slot, avoided: &[u8]) -> [u8; 4] {
    let bytes_with = |crc: u16| {
        let [high, low] = crc.to_be_bytes();
        (INVERSES[0][usize::from(high)] ^ INVERSES[1][usize::from(low)]).to_be_bytes()
    };

    // Four CRC values give each slot, and one of them always avoids these few bytes.
    let mut tags = (0..4).map(|high| bytes_with(slot + high * SLOTS));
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
