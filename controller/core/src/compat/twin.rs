//! Conversions between released types, which are frozen, and the inner ones, which may grow.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

/// The released form of `Inner`.
pub trait Twin<Inner>: Sized {
    fn inner(self) -> Inner;

    /// `None` for a value that came later.
    fn released(inner: Inner) -> Option<Self>;
}

/// Defines a released enum or struct as the [`Twin`] of an inner one, field by field; or gives both conversions.
#[macro_export]
macro_rules! twin {
    ($(#[$attribute:meta])* enum $name:ident of $inner:ident {
        $($variant:ident $(($($value:ident: $of:ty),*))? $({ $($field:ident: $type:ty),* })?,)*
    }) => {
        $(#[$attribute])*
        pub enum $name { $($variant $(($($of),*))? $({ $($field: $type),* })?,)* }

        $crate::twin!($name, $inner::$name,
            |released| match released {
                $($name::$variant $(($($value),*))? $({ $($field),* })? =>
                    $inner::$name::$variant $(($(Twin::inner($value)),*))? $({ $($field: Twin::inner($field)),* })?,)*
            },
            |inner| Some(match inner {
                $($inner::$name::$variant $(($($value),*))? $({ $($field,)* .. })? =>
                    $name::$variant $(($(Twin::released($value)?),*))? $({ $($field: Twin::released($field)?),* })?,)*
                #[allow(unreachable_patterns)]
                _ => return None,
            })
        );
    };
    ($(#[$attribute:meta])* struct $name:ident of $inner:ident { $($field:ident: $type:ty),* $(,)? }) => {
        $(#[$attribute])*
        pub struct $name { $(pub $field: $type,)* }

        $crate::twin!($name, $inner::$name,
            |released| $inner::$name { $($field: Twin::inner(released.$field),)* },
            |inner| Some($name { $($field: Twin::released(inner.$field)?,)* })
        );
    };
    ($released:ty, $inner:ty, |$old:ident| $to_inner:expr, |$new:ident| $to_released:expr) => {
        impl Twin<$inner> for $released {
            fn inner(self) -> $inner {
                let $old = self;
                $to_inner
            }

            fn released($new: $inner) -> Option<Self> {
                $to_released
            }
        }
    };
}

impl<T> Twin<T> for T {
    fn inner(self) -> T {
        self
    }

    fn released(inner: T) -> Option<T> {
        Some(inner)
    }
}

pub(crate) fn inner_all<'a, T: Twin<I> + Clone + 'a, I>(released: impl IntoIterator<Item = &'a T>) -> Vec<I> {
    released.into_iter().cloned().map(T::inner).collect()
}

/// A map without the pairs that came later.
pub(crate) fn released_pairs<K: Copy, V: Copy, L: Twin<K> + Ord, W: Twin<V>>(map: &BTreeMap<K, V>) -> BTreeMap<L, W> {
    map.iter().filter_map(|(key, value)| L::released(*key).zip(W::released(*value))).collect()
}

/// A value with its released form, for methods that return a reference to that. dmux itself never computes it.
#[derive(Clone, Default)]
pub(crate) struct Mirrored<T, Released>(T, OnceLock<Released>);

impl<T, R> Mirrored<T, R> {
    pub fn mirror(&self, convert: impl FnOnce(&T) -> R) -> &R {
        self.1.get_or_init(|| convert(&self.0))
    }
}

impl<T, R> From<T> for Mirrored<T, R> {
    fn from(value: T) -> Self {
        Self(value, OnceLock::new())
    }
}

impl<T, R> Deref for Mirrored<T, R> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T, R> DerefMut for Mirrored<T, R> {
    fn deref_mut(&mut self) -> &mut T {
        self.1.take();
        &mut self.0
    }
}

impl<T: PartialEq, R> PartialEq for Mirrored<T, R> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Eq, R> Eq for Mirrored<T, R> {}

impl<T: fmt::Debug, R> fmt::Debug for Mirrored<T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
