//! Lets a writer run between any two lookups of a pass. A thread of its own would seldom hit those moments.

use std::cell::RefCell;

thread_local! {
    static WRITER: RefCell<Option<Box<dyn FnMut()>>> = RefCell::default();
}

/// Runs a pass, and calls `writer` after each of its lookups.
pub(super) fn with_writer<T>(writer: impl FnMut() + 'static, pass: impl FnOnce() -> T) -> T {
    WRITER.set(Some(Box::new(writer)));
    let result = pass();
    WRITER.set(None);
    result
}

pub(in crate::delta) fn yield_to_writer() {
    WRITER.with_borrow_mut(|writer| {
        if let Some(writer) = writer {
            writer();
        }
    });
}
