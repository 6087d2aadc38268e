//! Names and types of earlier releases, for programs that use this crate.

pub use crate::ForwardingMethod as Way;

/// Conversions between released enums and those of `internal`: for the actions of a table, or for a list of tables.
macro_rules! conversions {
    ($name:ident: $($variant:ident $({ $($field:ident),* })? $(($key:ident $(, $action:ident)?))?),*) => {
        impl From<$name> for internal::$name {
            fn from(released: $name) -> Self {
                match released {
                    $($name::$variant $({ $($field),* })? $(($key $(, $action)?))? =>
                        Self::$variant $({ $($field),* })? $(($key $(, $action.into())?))?,)*
                }
            }
        }

        impl internal::$name {
            /// The same value of the released type, if that has one.
            #[allow(unreachable_patterns)]
            pub fn released(self) -> Option<$name> {
                match self {
                    $(Self::$variant $({ $($field),* })? $(($key $(, $action)?))? =>
                        Some($name::$variant $({ $($field),* })? $(($key $(, $action.released()?)?))?),)*
                    _ => None,
                }
            }
        }
    };
    ($($variant:ident, $table:ident, $key:ident, $action:ident, $name:literal;)*) => {
        compat::conversions!(AnyKey: $($variant(key)),*);
        compat::conversions!(AnyEntry: $($variant(key, action)),*);
    };
}
pub(crate) use conversions;
