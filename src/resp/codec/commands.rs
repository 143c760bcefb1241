//! Encodes commands in RESP.
//!
//! Invariant: a cleared buffer keeps its capacity, up to 1 MiB.

/// Clearing shrinks a larger buffer, because the next commands are usually short.
const KEPT_BYTES_MAX: usize = 1024 * 1024;

/// A pipeline of encoded commands. Each gets one reply.
///
/// ```
/// # use dcc_resp::codec::Commands;
/// let mut commands = Commands::default();
/// commands.command(b"GET", 1).argument_of(&[b"shop:", b"user:1"]);
/// assert_eq!(commands.bytes(), b"*2\r\n$3\r\nGET\r\n$11\r\nshop:user:1\r\n");
/// ```
#[derive(Clone, Debug, Default)]
pub struct Commands {
    bytes: Vec<u8>,
    len: usize,
    /// The number of arguments that the last command still needs.
    missing_arguments: usize,
    /// Where the last command starts in `bytes`.
    last_start: usize,
    /// The length of the longest command before the last one.
    longest_earlier: usize,
    longest_argument: usize,
}

impl Commands {
    /// Starts a command. Exactly `arguments` arguments must follow.
    pub fn command(&mut self, name: &[u8], arguments: usize) -> &mut Self {
        debug_assert_eq!(self.missing_arguments, 0, "the previous command lacks arguments");
        self.longest_earlier = self.longest_command();
        self.last_start = self.bytes.len();

        self.push_header(b'*', arguments + 1);
        self.len += 1;
        self.missing_arguments = arguments + 1;
        self.argument(name)
    }

    /// The next argument.
    pub fn argument(&mut self, bytes: &[u8]) -> &mut Self {
        self.count_argument(bytes.len());

        // Many are flags or single digits, and a copy of a constant size needs no call.
        match *bytes {
            [] => self.bytes.extend_from_slice(b"$0\r\n\r\n"),
            [byte] => self
                .bytes
                .extend_from_slice(&[b'$', b'1', b'\r', b'\n', byte, b'\r', b'\n']),
            _ => {
                self.push_header(b'$', bytes.len());
                self.bytes.extend_from_slice(bytes);
                self.bytes.extend_from_slice(b"\r\n");
            }
        }
        self
    }

    /// The next argument, concatenated from `parts`.
    pub fn argument_of(&mut self, parts: &[&[u8]]) -> &mut Self {
        let mut len = 0;
        for part in parts {
            len += part.len();
        }
        self.count_argument(len);
        self.push_header(b'$', len);

        if len > KEPT_BYTES_MAX {
            // With room for the next commands, so that a large value is copied only once.
            self.bytes.reserve(len + KEPT_BYTES_MAX);
        }
        for part in parts {
            if !part.is_empty() {
                self.bytes.extend_from_slice(part);
            }
        }
        self.bytes.extend_from_slice(b"\r\n");
        self
    }

    /// The next argument, in decimal digits.
    pub fn number(&mut self, number: i64) -> &mut Self {
        if let Ok(digit @ 0..10) = u8::try_from(number) {
            return self.argument(&[b'0' + digit]);
        }

        let (digits, start) = decimal(number.unsigned_abs());
        let sign: &[u8] = if number < 0 { b"-" } else { b"" };
        self.argument_of(&[sign, &digits[start..]])
    }

    #[inline]
    fn count_argument(&mut self, len: usize) {
        debug_assert!(self.missing_arguments > 0, "the command has too many arguments");
        self.missing_arguments = self.missing_arguments.saturating_sub(1);
        self.longest_argument = self.longest_argument.max(len);
    }

    fn push_header(&mut self, kind: u8, len: usize) {
        // Most lengths are short, and a copy of a constant size needs no call.
        let digit = |number: usize| b'0' + (number % 10) as u8;
        match len {
            0..10 => self.bytes.extend_from_slice(&[kind, digit(len), b'\r', b'\n']),
            10..100 => self
                .bytes
                .extend_from_slice(&[kind, digit(len / 10), digit(len), b'\r', b'\n']),
            _ => {
                let (digits, start) = decimal(len as u64);
                self.bytes.push(kind);
                self.bytes.extend_from_slice(&digits[start..]);
                self.bytes.extend_from_slice(b"\r\n");
            }
        }
    }

    /// The number of commands, and so of replies.
    #[inline]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no commands.
    #[inline]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The encoded length of the longest command, in bytes.
    pub fn longest_command(&self) -> usize {
        self.longest_earlier.max(self.bytes.len() - self.last_start)
    }

    /// The length of the longest argument, in bytes.
    pub const fn longest_argument(&self) -> usize {
        self.longest_argument
    }

    /// The encoded commands.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        debug_assert_eq!(self.missing_arguments, 0, "the last command lacks arguments");
        &self.bytes
    }

    /// Removes all commands.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        *self = Self {
            bytes: std::mem::take(&mut self.bytes),
            ..Self::default()
        };
    }
}

/// The digits of a number, right-aligned in a buffer, and the index of the first.
fn decimal(mut number: u64) -> ([u8; 20], usize) {
    let mut digits = [b'0'; 20];
    let mut start = digits.len() - 1;
    loop {
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return (digits, start);
        }
        start -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_encoded_in_decimal() {
        for number in [0, 7, -1, 10, 1 << 40, i64::MAX, i64::MIN] {
            let mut commands = Commands::default();
            commands.command(b"X", 1).number(number);
            let digits = number.to_string();
            assert_eq!(
                commands.bytes(),
                format!("*2\r\n$1\r\nX\r\n${}\r\n{digits}\r\n", digits.len()).as_bytes()
            );
        }
    }

    #[test]
    fn clear_empties_the_buffer_and_keeps_a_bounded_capacity() {
        let mut commands = Commands::default();
        commands.command(b"PING", 0);
        let capacity = commands.bytes.capacity();

        commands.clear();
        assert!(commands.is_empty() && commands.bytes().is_empty() && commands.bytes.capacity() == capacity);

        commands.command(b"ECHO", 1).argument(&vec![0; 2 * KEPT_BYTES_MAX]);
        commands.clear();
        assert!(commands.bytes.capacity() <= KEPT_BYTES_MAX);
    }
}
