//! Conversions between released types, which are frozen, and the inner ones, which may grow.
//!
//! Some types exist twice. dmux uses the *inner* type, which gets new variants with new features. Users' programs get
//! the *released* type, its *twin*, because a new variant would break their exhaustive matches. The other files of
//! `compat/`, and `compat.rs` of `dmux-controller`, define the twins with the macro [`twin!`](crate::twin).

use std::collections::BTreeMap;

/// The released form of `Inner`.
pub trait Twin<Inner>: Sized {
    /// The inner value. Every released value has one.
    fn inner(self) -> Inner;

    /// The released value; `None` for an inner value that was added after the release.
    fn released(inner: Inner) -> Option<Self>;
}

/// Implements [`Twin`], in one of three forms:
///
/// - `enum Name of module { variants }` defines the released enum, and converts it variant by variant to
///   `module::Name`. The fields of tuple variants need names, as in `Refused(a: Refusal)`, because the conversions bind
///   them.
/// - `struct Name of module { fields }` does the same for a struct, field by field.
/// - `Released, Inner, to_inner, to_released` takes both conversions as closures, for types that exist already.
///
/// The first two forms expand to the third. In the first, each variant has an optional part for tuple fields (`$value`)
/// and one for named fields (`$field`). An inner variant that is not listed has no released form.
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

/// A type that exists only once is its own twin, so the macro can convert every field in the same way.
impl<T> Twin<T> for T {
    fn inner(self) -> T {
        self
    }

    fn released(inner: T) -> Option<T> {
        Some(inner)
    }
}

/// The inner forms of released values.
pub(crate) fn inner_all<'a, T: Twin<I> + Clone + 'a, I>(released: impl IntoIterator<Item = &'a T>) -> Vec<I> {
    released.into_iter().cloned().map(T::inner).collect()
}

/// The released form of a map, without the pairs whose key or value has no released form.
pub(crate) fn released_pairs<K: Copy, V: Copy, L: Twin<K> + Ord, W: Twin<V>>(map: &BTreeMap<K, V>) -> BTreeMap<L, W> {
    map.iter().filter_map(|(key, value)| L::released(*key).zip(W::released(*value))).collect()
}
