//! Pickle validation before decoding. The decoder recurses for each level and copies shared values, so a few hundred
//! untrusted bytes could crash the process. Only plain data passes: no opcode that imports or calls anything.
//! ```text
//!   opcodes of a pickle  ->  a stack of depths, not of values  ->  plain, and not nested too deep?
//! ```
//! Invariant: the check is iterative and linear in time and memory, and a pickle that passes decodes in linear memory.

/// The deepest accepted nesting of containers. Python's own recursion limit is 1,000 calls.
const DEPTH_MAX: u32 = 128;

/// The decoder copies a memoized string at each use. The copies may total this many times the pickle's size, plus
/// `COPIED_FREE`. A table with 100-letter column names and one-digit values stays below that.
const COPIES_MAX: usize = 64;
const COPIED_FREE: usize = 1 << 20;

/// The properties of a value that the check tracks.
#[derive(Clone, Copy)]
struct Seen {
    /// Its nesting depth; 0 for a scalar.
    depth: u32,
    /// Bytes of a string.
    bytes: usize,
    /// It is in the pickle's memo, so the decoder copies it on every use.
    is_named: bool,
}

impl Seen {
    /// A number, or another small scalar.
    const SMALL: Self = Self {
        depth: 0,
        bytes: 0,
        is_named: false,
    };

    const fn container(depth: u32) -> Self {
        Self {
            depth,
            bytes: 0,
            is_named: false,
        }
    }
}

/// Fails with a reason unless the pickle is plain data of bounded depth.
pub(super) fn check(pickle: &[u8]) -> Result<(), &'static str> {
    let copied_max = pickle.len().saturating_mul(COPIES_MAX).saturating_add(COPIED_FREE);
    let mut scan = Scan {
        rest: pickle,
        stack: Vec::new(),
        marks: Vec::new(),
        memo: Vec::new(),
        copied: 0,
        copied_max,
    };
    while let Some(opcode) = scan.byte() {
        if opcode == b'.' {
            return if scan.stack.len() == 1 { Ok(()) } else { Err(BROKEN) };
        }
        scan.step(opcode).ok_or(BROKEN)??;
        // Each mark is an open container, for which the decoder allocates four kilobytes.
        let begun = u32::try_from(scan.marks.len()).unwrap_or(u32::MAX);
        if begun > DEPTH_MAX || scan.stack.last().is_some_and(|seen| seen.depth > DEPTH_MAX) {
            return Err("it is nested too deeply");
        }
    }
    Err(BROKEN)
}

const BROKEN: &str = "it is not a complete pickle";
const NOT_PLAIN: &str = "it is not plain data";
const SHARED: &str = "it references a container more than once";
const GROWS: &str = "decoding it would take many times its size in memory";

struct Scan<'a> {
    rest: &'a [u8],
    /// The pickle's stack.
    stack: Vec<Seen>,
    marks: Vec<usize>,
    memo: Vec<Seen>,
    /// The total bytes of reused strings.
    copied: usize,
    copied_max: usize,
}

impl Scan<'_> {
    /// Processes one opcode; `None` if the pickle ends within it, or it refers to a missing value.
    fn step(&mut self, opcode: u8) -> Option<Result<(), &'static str>> {
        match opcode {
            b'N' | 0x88 | 0x89 => self.stack.push(Seen::SMALL),
            b'K' => self.skip_and_push(1)?,
            b'M' => self.skip_and_push(2)?,
            b'J' => self.skip_and_push(4)?,
            b'G' => self.skip_and_push(8)?,
            b'C' | b'U' | 0x8c | 0x8a => self.string(1)?,
            b'B' | b'T' | b'X' | 0x8b => self.string(4)?,
            0x8d | 0x8e | 0x96 => self.string(8)?,
            b']' | b'}' | b')' | 0x8f => self.stack.push(Seen::container(1)),
            b'(' => self.marks.push(self.stack.len()),
            b't' | b'l' | b'd' | 0x91 => {
                let depth = self.pop_to_mark()?;
                self.stack.push(Seen::container(depth + 1));
            }
            b'a' => self.put_in(1)?,
            b's' => self.put_in(2)?,
            b'e' | b'u' | 0x90 => {
                let depth = self.pop_to_mark()?;
                self.deepen(depth + 1)?;
            }
            0x85..=0x87 => {
                let depth = self.pop(usize::from(opcode - 0x84))?;
                self.stack.push(Seen::container(depth + 1));
            }
            0x94 => return self.name(self.memo.len()),
            b'q' => return self.memoize(1),
            b'r' => return self.memoize(4),
            b'h' => return self.recall(1),
            b'j' => return self.recall(4),
            0x80 => drop(self.take(1)?),
            0x95 => drop(self.take(8)?),
            _ => return Some(Err(NOT_PLAIN)),
        }
        Some(Ok(()))
    }

    fn byte(&mut self) -> Option<u8> {
        let (&byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(byte)
    }

    fn take(&mut self, bytes: usize) -> Option<&[u8]> {
        let (taken, rest) = self.rest.split_at_checked(bytes)?;
        self.rest = rest;
        Some(taken)
    }

    fn number(&mut self, bytes: usize) -> Option<usize> {
        let little = self
            .take(bytes)?
            .iter()
            .rev()
            .fold(0u64, |sum, &byte| sum << 8 | u64::from(byte));
        usize::try_from(little).ok()
    }

    fn skip_and_push(&mut self, bytes: usize) -> Option<()> {
        self.take(bytes)?;
        self.stack.push(Seen { bytes, ..Seen::SMALL });
        Some(())
    }

    /// Skips a string with a length prefix of `length_bytes` bytes.
    fn string(&mut self, length_bytes: usize) -> Option<()> {
        let bytes = self.number(length_bytes)?;
        self.skip_and_push(bytes)
    }

    /// Pops `count` values and returns their greatest depth.
    fn pop(&mut self, count: usize) -> Option<u32> {
        let start = self.stack.len().checked_sub(count)?;
        self.stack.drain(start..).map(|seen| seen.depth).max()
    }

    fn pop_to_mark(&mut self) -> Option<u32> {
        let start = self.marks.pop().filter(|&start| start <= self.stack.len())?;
        Some(
            self.stack
                .drain(start..)
                .map(|seen| seen.depth)
                .max()
                .unwrap_or_default(),
        )
    }

    fn put_in(&mut self, count: usize) -> Option<()> {
        let depth = self.pop(count)?;
        self.deepen(depth + 1)
    }

    /// Raises the depth of the container on top of the stack to at least `depth`.
    fn deepen(&mut self, depth: u32) -> Option<()> {
        let container = self.stack.last_mut()?;
        container.depth = container.depth.max(depth);
        Some(())
    }

    fn memoize(&mut self, bytes: usize) -> Option<Result<(), &'static str>> {
        let at = self.number(bytes)?;
        // Picklers number in order; a gap could ask for any amount of memory.
        if at > self.memo.len() {
            return Some(Err(NOT_PLAIN));
        }
        self.name(at)
    }

    /// Memoizes the value on top of the stack. Memoizing it again counts as a copy.
    fn name(&mut self, at: usize) -> Option<Result<(), &'static str>> {
        let seen = *self.stack.last()?;
        self.memo.truncate(at);
        self.memo.push(Seen { is_named: true, ..seen });
        self.stack.last_mut()?.is_named = true;
        Some(if seen.is_named { self.copy(seen) } else { Ok(()) })
    }

    /// Pushes a value from the memo.
    fn recall(&mut self, bytes: usize) -> Option<Result<(), &'static str>> {
        let at = self.number(bytes)?;
        let seen = *self.memo.get(at)?;
        self.stack.push(seen);
        Some(self.copy(seen))
    }

    /// Counts the copy of a string. Rejects a container, which would be copied with all its contents.
    fn copy(&mut self, seen: Seen) -> Result<(), &'static str> {
        if seen.depth > 0 {
            return Err(SHARED);
        }
        self.copied = self.copied.saturating_add(seen.bytes);
        if self.copied > self.copied_max {
            Err(GROWS)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_data_passes() {
        let plain: [&[u8]; 5] = [
            b"\x80\x05N.",
            b"\x80\x05]\x94(K\x01K\x02e.",
            b"\x80\x05}\x94(\x8c\x01a\x94K\x01\x8c\x01b\x94K\x02u.",
            b"\x80\x03}q\x00(X\x01\x00\x00\x00aq\x01K\x01u.",
            b"\x80\x05\x8c\x01a\x94h\x00\x86\x94.",
        ];
        plain
            .iter()
            .for_each(|pickle| assert_eq!(check(pickle), Ok(()), "{pickle:?}"));
    }

    #[test]
    fn copies_of_a_reused_string_are_limited() {
        let uses = |bytes: usize, times: usize| -> Vec<u8> {
            let name = [
                &b"\x80\x05]\x94(X"[..],
                &(bytes as u32).to_le_bytes(),
                &b"a".repeat(bytes),
                b"\x94",
            ];
            [&name.concat()[..], &b"h\x01".repeat(times), b"e."].concat()
        };
        assert_eq!(check(&uses(100, 10_000)), Ok(()));
        assert_eq!(check(&uses(10_000, 150)), Ok(()));
        assert_eq!(check(&uses(10_000, 20_000)), Err(GROWS));
    }

    #[test]
    fn memoizing_a_value_again_counts_as_a_copy() {
        let nested = |name: &[u8]| [&b"\x80\x05)"[..], &b"\x85".repeat(40), &name.repeat(400), b"."].concat();
        assert_eq!(check(&nested(b"")), Ok(()));
        assert_eq!(check(&nested(b"\x94")), Err(SHARED));
        assert_eq!(check(&nested(b"q\x00")), Err(SHARED));
        let string = |times: usize| [&b"\x80\x05U\xff"[..], &[b'a'; 255], &b"\x94".repeat(times), b"."].concat();
        assert_eq!(check(&string(400)), Ok(()));
        assert_eq!(check(&string(10_000)), Err(GROWS));
    }

    #[test]
    fn too_many_open_containers_are_rejected() {
        let begun = |times: usize| [&b"\x80\x05"[..], &b"(".repeat(times), b"N", &b"t".repeat(times), b"."].concat();
        assert_eq!(check(&begun(100)), Ok(()));
        assert_eq!(check(&begun(10_000)), Err("it is nested too deeply"));
        assert_eq!(check(&b"(".repeat(10_000)), Err("it is nested too deeply"));
    }

    #[test]
    fn deep_executable_shared_and_malformed_pickles_are_rejected() {
        let deep: Vec<u8> = [&b"\x80\x05"[..], &b"]".repeat(200_000), &b"a".repeat(199_999), b"."].concat();
        assert_eq!(check(&deep), Err("it is nested too deeply"));
        assert_eq!(check(b"\x80\x05\x8c\x02os\x94\x8c\x06system\x94\x93."), Err(NOT_PLAIN));
        assert_eq!(check(b"\x80\x05]\x94h\x00h\x00\x86."), Err(SHARED));
        for broken in [
            &b""[..],
            b"\x80",
            b"\x80\x05K",
            b"N",
            b"a.",
            b"e.",
            b"\x85.",
            b"X\xff\xff\xff\xff.",
            b"NN.",
            b"h\x05.",
        ] {
            assert_eq!(check(broken), Err(BROKEN), "{broken:?}");
        }
    }
}
