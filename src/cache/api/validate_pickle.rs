//! Pickle validation before decoding. The decoder recurses for each level and copies shared values, so a few hundred
//! untrusted bytes could crash the process. Only plain data passes: no opcode that imports or calls anything.
//! ```text
//!   opcodes of a pickle  ->  a stack of depths, not of values  ->  plain, and not nested too deep?
//! ```
//! Invariant: the check is iterative and linear in time and memory, and a pickle that passes decodes in linear memory.

/// The deepest accepted nesting of containers. Python's own recursion limit is 1,000 calls.
const DEPTH_MAX: u32 = 128;

/// The decoder copies a memoized string at each use. The copies may total this many times the pickle's size, plus
/// `COPY_ALLOWANCE_BYTES`. A table with 100-letter column names and one-digit values stays below that.
const EXPANSION_MAX: usize = 64;
const COPY_ALLOWANCE_BYTES: usize = 1 << 20;

/// The properties of a value that the check tracks.
#[derive(Clone, Copy)]
struct Shape {
    /// Its nesting depth; 0 for a scalar.
    depth: u32,
    /// Bytes of a string.
    bytes: usize,
    /// It is in the pickle's memo, so the decoder copies it on every use.
    is_memoized: bool,
}

impl Shape {
    /// A number, or another small scalar.
    const SCALAR: Self = Self {
        depth: 0,
        bytes: 0,
        is_memoized: false,
    };

    const fn container(depth: u32) -> Self {
        Self {
            depth,
            bytes: 0,
            is_memoized: false,
        }
    }
}

/// Fails with a reason unless the pickle is plain data of bounded depth.
pub(super) fn check(pickle: &[u8]) -> Result<(), &'static str> {
    let copied_bytes_max = pickle
        .len()
        .saturating_mul(EXPANSION_MAX)
        .saturating_add(COPY_ALLOWANCE_BYTES);
    let mut validator = Validator {
        rest: pickle,
        stack: Vec::new(),
        marks: Vec::new(),
        memo: Vec::new(),
        copied_bytes: 0,
        copied_bytes_max,
    };

    while let Some(opcode) = validator.byte() {
        if opcode == b'.' {
            return if validator.stack.len() == 1 {
                Ok(())
            } else {
                Err(INCOMPLETE)
            };
        }
        validator.step(opcode).ok_or(INCOMPLETE)??;

        // Each mark is an open container, for which the decoder allocates four kilobytes.
        let open_containers = u32::try_from(validator.marks.len()).unwrap_or(u32::MAX);
        if open_containers > DEPTH_MAX || validator.stack.last().is_some_and(|shape| shape.depth > DEPTH_MAX) {
            return Err("it is nested too deeply");
        }
    }

    Err(INCOMPLETE)
}

const INCOMPLETE: &str = "it is not a complete pickle";
const NOT_PLAIN: &str = "it is not plain data";
const SHARED_CONTAINER: &str = "it references a container more than once";
const EXPANDS_TOO_MUCH: &str = "decoding it would take many times its size in memory";

struct Validator<'a> {
    rest: &'a [u8],
    /// The pickle's stack.
    stack: Vec<Shape>,
    marks: Vec<usize>,
    memo: Vec<Shape>,
    /// The total bytes of reused strings.
    copied_bytes: usize,
    copied_bytes_max: usize,
}

impl Validator<'_> {
    /// Processes one opcode; `None` if the pickle ends within it, or it refers to a missing value.
    fn step(&mut self, opcode: u8) -> Option<Result<(), &'static str>> {
        match opcode {
            // NONE, NEWTRUE, NEWFALSE, and numbers of a fixed size.
            b'N' | 0x88 | 0x89 => self.stack.push(Shape::SCALAR),
            b'K' => self.skip_and_push(1)?,
            b'M' => self.skip_and_push(2)?,
            b'J' => self.skip_and_push(4)?,
            b'G' => self.skip_and_push(8)?,

            // Strings, bytes and long integers, by the size of their length prefix.
            b'C' | b'U' | 0x8c | 0x8a => self.skip_string(1)?,
            b'B' | b'T' | b'X' | 0x8b => self.skip_string(4)?,
            0x8d | 0x8e | 0x96 => self.skip_string(8)?,

            // Empty containers, MARK, and containers of everything since the mark.
            b']' | b'}' | b')' | 0x8f => self.stack.push(Shape::container(1)),
            b'(' => self.marks.push(self.stack.len()),
            b't' | b'l' | b'd' | 0x91 => {
                let depth = self.pop_to_mark()?;
                self.stack.push(Shape::container(depth + 1));
            }

            // APPEND and SETITEM; APPENDS, SETITEMS and ADDITEMS; TUPLE1 to TUPLE3.
            b'a' => self.add_to_container(1)?,
            b's' => self.add_to_container(2)?,
            b'e' | b'u' | 0x90 => {
                let depth = self.pop_to_mark()?;
                self.deepen(depth + 1)?;
            }
            0x85..=0x87 => {
                let depth = self.pop(usize::from(opcode - 0x84))?;
                self.stack.push(Shape::container(depth + 1));
            }

            // MEMOIZE, BINPUT and LONG_BINPUT; BINGET and LONG_BINGET.
            0x94 => return self.memoize_at(self.memo.len()),
            b'q' => return self.memoize(1),
            b'r' => return self.memoize(4),
            b'h' => return self.push_memoized(1),
            b'j' => return self.push_memoized(4),

            // PROTO and FRAME.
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

    fn read_number(&mut self, bytes: usize) -> Option<usize> {
        let highest_first = self.take(bytes)?.iter().rev();
        let number = highest_first.fold(0u64, |sum, &byte| sum << 8 | u64::from(byte));
        usize::try_from(number).ok()
    }

    fn skip_and_push(&mut self, bytes: usize) -> Option<()> {
        self.take(bytes)?;
        self.stack.push(Shape { bytes, ..Shape::SCALAR });
        Some(())
    }

    /// Skips a string with a length prefix of `length_bytes` bytes.
    fn skip_string(&mut self, length_bytes: usize) -> Option<()> {
        let bytes = self.read_number(length_bytes)?;
        self.skip_and_push(bytes)
    }

    /// Pops `count` values and returns their greatest depth.
    fn pop(&mut self, count: usize) -> Option<u32> {
        let start = self.stack.len().checked_sub(count)?;
        self.stack.drain(start..).map(|shape| shape.depth).max()
    }

    fn pop_to_mark(&mut self) -> Option<u32> {
        let start = self.marks.pop().filter(|&start| start <= self.stack.len())?;
        let depths = self.stack.drain(start..).map(|shape| shape.depth);
        Some(depths.max().unwrap_or_default())
    }

    fn add_to_container(&mut self, count: usize) -> Option<()> {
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
        let index = self.read_number(bytes)?;
        // Picklers number in order; a gap could ask for any amount of memory.
        if index > self.memo.len() {
            return Some(Err(NOT_PLAIN));
        }
        self.memoize_at(index)
    }

    /// Memoizes the value on top of the stack. Memoizing it again counts as a copy.
    fn memoize_at(&mut self, index: usize) -> Option<Result<(), &'static str>> {
        let shape = *self.stack.last()?;

        self.memo.truncate(index);
        self.memo.push(Shape {
            is_memoized: true,
            ..shape
        });
        self.stack.last_mut()?.is_memoized = true;
        Some(if shape.is_memoized {
            self.count_copy(shape)
        } else {
            Ok(())
        })
    }

    /// Pushes a value from the memo.
    fn push_memoized(&mut self, bytes: usize) -> Option<Result<(), &'static str>> {
        let index = self.read_number(bytes)?;
        let shape = *self.memo.get(index)?;
        self.stack.push(shape);
        Some(self.count_copy(shape))
    }

    /// Counts the copy of a string. Rejects a container, which would be copied with all its contents.
    fn count_copy(&mut self, shape: Shape) -> Result<(), &'static str> {
        if shape.depth > 0 {
            return Err(SHARED_CONTAINER);
        }

        self.copied_bytes = self.copied_bytes.saturating_add(shape.bytes);
        if self.copied_bytes > self.copied_bytes_max {
            Err(EXPANDS_TOO_MUCH)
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
        for pickle in plain {
            assert_eq!(check(pickle), Ok(()), "{pickle:?}");
        }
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
        assert_eq!(check(&uses(10_000, 20_000)), Err(EXPANDS_TOO_MUCH));
    }

    #[test]
    fn memoizing_a_value_again_counts_as_a_copy() {
        let nested = |name: &[u8]| [&b"\x80\x05)"[..], &b"\x85".repeat(40), &name.repeat(400), b"."].concat();
        assert_eq!(check(&nested(b"")), Ok(()));
        assert_eq!(check(&nested(b"\x94")), Err(SHARED_CONTAINER));
        assert_eq!(check(&nested(b"q\x00")), Err(SHARED_CONTAINER));
        let string = |times: usize| [&b"\x80\x05U\xff"[..], &[b'a'; 255], &b"\x94".repeat(times), b"."].concat();
        assert_eq!(check(&string(400)), Ok(()));
        assert_eq!(check(&string(10_000)), Err(EXPANDS_TOO_MUCH));
    }

    #[test]
    fn too_many_open_containers_are_rejected() {
        let open_containers =
            |times: usize| [&b"\x80\x05"[..], &b"(".repeat(times), b"N", &b"t".repeat(times), b"."].concat();
        assert_eq!(check(&open_containers(100)), Ok(()));
        assert_eq!(check(&open_containers(10_000)), Err("it is nested too deeply"));
        assert_eq!(check(&b"(".repeat(10_000)), Err("it is nested too deeply"));
    }

    #[test]
    fn deep_executable_shared_and_malformed_pickles_are_rejected() {
        let deep: Vec<u8> = [&b"\x80\x05"[..], &b"]".repeat(200_000), &b"a".repeat(199_999), b"."].concat();
        assert_eq!(check(&deep), Err("it is nested too deeply"));
        assert_eq!(check(b"\x80\x05\x8c\x02os\x94\x8c\x06system\x94\x93."), Err(NOT_PLAIN));
        assert_eq!(check(b"\x80\x05]\x94h\x00h\x00\x86."), Err(SHARED_CONTAINER));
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
            assert_eq!(check(broken), Err(INCOMPLETE), "{broken:?}");
        }
    }
}
