//! A wrapper that caches one derived copy of a collection, its *view*.
//!
//! Released methods such as `Plan::entries` return a reference to a map whose types dmux no longer uses itself.
//! `compat/` converts the map for them, and the result has to be stored somewhere for the reference to live.
//! [`WithView`] is that place, and the plan and the reconciler can offer it without knowing the view's type. Only
//! `compat/` asks for views, so dmux itself never computes one.

use std::any::Any;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::OnceLock;

/// A value that can be stored as a view. The bounds keep the auto traits of the public types that contain one.
pub(crate) trait View: Any + Send + Sync + UnwindSafe + RefUnwindSafe {}

impl<V: Any + Send + Sync + UnwindSafe + RefUnwindSafe> View for V {}

/// A value, and a view of it that is computed on demand. Each mutable access to the value discards the view.
#[derive(Default)]
pub(crate) struct WithView<T> {
    value: T,
    view: OnceLock<Box<dyn View>>,
}

impl<T> WithView<T> {
    /// The view of the current value. `compute` runs only if the value has changed since the last call.
    ///
    /// # Panics
    /// If two callers ask the same value for views of different types.
    pub(crate) fn view<V: View>(&self, compute: impl FnOnce(&T) -> V) -> &V {
        let stored = self.view.get_or_init(|| Box::new(compute(&self.value)));
        let view: &dyn Any = &**stored;
        view.downcast_ref().expect("a value has one type of view")
    }
}

impl<T> From<T> for WithView<T> {
    fn from(value: T) -> Self {
        Self { value, view: OnceLock::new() }
    }
}

impl<T> Deref for WithView<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for WithView<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.view.take();
        &mut self.value
    }
}

impl<T: Clone> Clone for WithView<T> {
    fn clone(&self) -> Self {
        Self::from(self.value.clone())
    }
}

impl<T: PartialEq> PartialEq for WithView<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for WithView<T> {}

impl<T: fmt::Debug> fmt::Debug for WithView<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_is_computed_again_only_after_a_change() {
        let mut numbers = WithView::from(vec![1, 2]);
        assert_eq!(*numbers.view(Vec::len), 2);
        assert_eq!(*numbers.view(|_| usize::MAX), 2);

        numbers.push(3);
        assert_eq!(*numbers.view(Vec::len), 3);
    }
}
