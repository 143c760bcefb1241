//! Lets pickle finish a read that has stopped at an unusual or malformed opcode. Pickle cannot start again once a class
//! has been looked up, because its hooks would run twice. So it first gets opcodes that rebuild the reader's state.
//!
//! ```text
//!   the memo | the state dicts that were never created | the stack and its marks | the rest of the pickle
//! ```
//!
//! Invariant: a step that stops a trusted read has run no hook, and has left the stack, the marks and the memo as they were.

use pyo3::prelude::*;

use super::Reader;
use super::workspace::{Below, Item};
use crate::pickle::loads::loads_with;
use crate::pickle::opcodes as op;

impl<'py> Reader<'py, '_> {
    /// Returns the value. Pickle repeats the current opcode.
    #[cold]
    pub(super) fn hand_over(&self) -> PyResult<Bound<'py, PyAny>> {
        let space = &*self.space;
        let mut opcodes = op::PROTO_5.to_vec();
        let mut objects = Vec::new();
        let mut push = |opcodes: &mut Vec<u8>, item| match item {
            Item::Object(index) | Item::Class(index) => {
                opcodes.push(op::NEXT_BUFFER);
                objects.push(space.objects[index as usize].bind(self.py).clone());
            }
            Item::State(memo_index) => {
                opcodes.push(op::LONG_BINGET);
                opcodes.extend(memo_index.to_le_bytes());
            }
        };

        for &item in &space.memo {
            match item {
                Item::State(_) => opcodes.push(op::EMPTY_DICT),
                _ => push(&mut opcodes, item),
            }
            opcodes.extend([op::MEMOIZE, op::POP]);
        }

        for state in space.states.chunk_by(|_, next| !matches!(next, Item::State(_))) {
            push(&mut opcodes, state[0]);
            opcodes.push(op::MARK);
            state[1..].iter().for_each(|&item| push(&mut opcodes, item));
            opcodes.extend([op::SETITEMS, op::POP]);
        }

        let mut pushed = 0;
        for mark in &space.marks {
            space.stack[pushed..mark.start]
                .iter()
                .for_each(|&item| push(&mut opcodes, item));
            pushed = mark.start;
            if let Below::State(memo_index) = mark.below {
                push(&mut opcodes, Item::State(memo_index));
            }
            opcodes.push(op::MARK);
        }
        space.stack[pushed..].iter().for_each(|&item| push(&mut opcodes, item));

        loads_with(self.py, &[&opcodes, self.from_opcode], objects)
    }
}
