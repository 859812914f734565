//! Flags that change a field only if they are given.

/// Sets `place` if there is a value.
pub(crate) fn set<T>(place: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *place = value;
    }
}
