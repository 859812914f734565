//! The keys that `shoal top` handles.

/// A key that has a function in `shoal top`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key {
    Up,
    Down,
    Left,
    Right,
    PageUp,
    PageDown,
    Home,
    End,
    Enter,
    Escape,
    Tab,
    BackTab,
    Backspace,
    Help,
    /// Ctrl-C, which always quits.
    Interrupt,
    Char(char),
}
