//! The keys and values of simulations, generated once per process.

use dcc_embedded::runtime::simulated::Rng;
use std::sync::OnceLock;

/// One of 64 key names, in a short or long form.
pub(super) fn key_of(number: u64, bytes: usize) -> &'static [u8] {
    static KEYS: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    let keys = KEYS.get_or_init(|| {
        let name = |length: usize, number: usize| format!("{:k>length$}{number:02}", "").into_bytes();
        KEY_LENGTHS
            .iter()
            .flat_map(|&length| (0..64).map(move |number| name(length, number)))
            .collect()
    });

    let length = KEY_LENGTHS
        .iter()
        .position(|&length| length >= bytes)
        .unwrap_or(KEY_LENGTHS.len() - 1);
    &keys[length * 64 + (number % 64) as usize]
}

pub(super) const KEY_LENGTHS: [usize; 3] = [1, 200, 600];

/// Pairs of keys with the same hash: 2^34 hashes contain about this many such pairs. Code that mistakes a hash for a
/// key loses one key of each pair.
pub const COLLIDING_KEYS: [[&[u8; 16]; 2]; 13] = [
    [b"acbjdickfeccbcid", b"fidllindebemlcmb"],
    [b"bkidpebhnplogpcc", b"jdadkjmllklajbel"],
    [b"mccebcpikfkklhdf", b"knohakopcofbmhlo"],
    [b"dhceefmncokgjifd", b"mifbpnmlggllblij"],
    [b"haehegglnegijehn", b"ilcaheommmokbmno"],
    [b"alackmkepldmgida", b"deeplgcdlpilkhnf"],
    [b"dmpalbbmjeegmckk", b"gpjmokdjjgidpmkn"],
    [b"bcbhdhnkjmbhdmbc", b"bdkfaanajnjcfchm"],
    [b"ogdbmhefjaoeefog", b"leomjjkehahhppcd"],
    [b"eeidnncgcepdhdel", b"anmpfgfagkcagapl"],
    [b"pcmelndikkknhiai", b"fccahgdbiffkdjfe"],
    [b"fdpcjpglcabnpidm", b"bchlfkickgppppcc"],
    [b"jidahpcdfemohfdf", b"blodlpchnanindel"],
];

/// Values are slices of one text without repetition.
pub(super) fn value_of(number: u64, bytes: usize) -> &'static [u8] {
    static TEXT: OnceLock<Vec<u8>> = OnceLock::new();
    let text = TEXT.get_or_init(|| {
        (0..(1_u64 << 14))
            .flat_map(|word| Rng::new(word).bits().to_le_bytes())
            .collect()
    });
    let from = (number as usize * 8) % (text.len() - bytes);
    &text[from..from + bytes]
}
