//! Entries and keys of any table.

/// Metadata of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TableInfo {
    /// The table's id in the P4Info.
    pub id: u32,
    /// The table's name in the P4 source.
    pub name: &'static str,
    /// Maximum number of entries.
    pub size: u64,
    /// The table's stage, see [`crate::write_order`].
    pub stage: u8,
}

/// Defines `AnyEntry` and `AnyKey` for a list of tables.
macro_rules! any_table {
    ($($variant:ident, $table:ident, $key:ident, $action:ident, $name:literal;)*) => {
        /// An entry of any table.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum AnyEntry {
            $(
                #[doc = concat!("Of `", $name, "`.")]
                $variant($key, $action),
            )*
        }

        /// The key of an entry of any table. It identifies the entry to delete.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum AnyKey {
            $(
                #[doc = concat!("Of `", $name, "`.")]
                $variant($key),
            )*
        }

        impl AnyEntry {
            /// The entry's key.
            pub fn key(&self) -> AnyKey {
                match self {
                    $(Self::$variant(key, _) => AnyKey::$variant(*key),)*
                }
            }

            /// The id of its table.
            pub fn table_id(&self) -> u32 {
                self.key().table_id()
            }

            /// The stage of its table. Insert and modify in ascending order, delete in descending order.
            pub fn stage(&self) -> u8 {
                self.key().stage()
            }

            /// Encodes the entry in canonical form, for an insertion or modification.
            pub fn encode(&self) -> crate::codec::TableEntry {
                match self {
                    $(Self::$variant(key, action) => <$table as crate::Table>::encode(key, action),)*
                }
            }

            /// Decodes an entry of any table.
            pub fn decode(entry: &crate::codec::TableEntry) -> Result<Self, crate::DecodeError> {
                match entry.table_id {
                    $(<$table as crate::Table>::TABLE_ID => {
                        <$table as crate::Table>::decode(entry).map(Self::from)
                    })*
                    table_id => Err(crate::DecodeError::UnknownTable { table_id }),
                }
            }
        }

        impl AnyKey {
            /// The id of its table.
            pub fn table_id(&self) -> u32 {
                match self {
                    $(Self::$variant(_) => <$table as crate::Table>::TABLE_ID,)*
                }
            }

            /// The name of its table.
            pub fn table_name(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => <$table as crate::Table>::NAME,)*
                }
            }

            /// The stage of its table. Insert and modify in ascending order, delete in descending order.
            pub fn stage(&self) -> u8 {
                match self {
                    $(Self::$variant(_) => <$table as crate::Table>::STAGE,)*
                }
            }

            /// Encodes the key in canonical form, without an action, for a deletion.
            pub fn encode(&self) -> crate::codec::TableEntry {
                match self {
                    $(Self::$variant(key) => <$table as crate::Table>::encode_key(key),)*
                }
            }
        }

        impl ::std::fmt::Display for AnyEntry {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                match self {
                    $(Self::$variant(key, action) => write!(f, "{key} -> {action}"),)*
                }
            }
        }

        impl ::std::fmt::Display for AnyKey {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                match self {
                    $(Self::$variant(key) => ::std::fmt::Display::fmt(key, f),)*
                }
            }
        }

        $(
            impl From<($key, $action)> for AnyEntry {
                fn from((key, action): ($key, $action)) -> Self {
                    Self::$variant(key, action)
                }
            }

            impl From<$key> for AnyKey {
                fn from(key: $key) -> Self {
                    Self::$variant(key)
                }
            }
        )*
    };
}

macro_rules! table_list {
    ($($variant:ident, $table:ident, $key:ident, $action:ident, $name:literal;)*) => {
        /// All tables of the program, in the order of the P4Info.
        pub const TABLES: &[TableInfo] = &[$(TableInfo {
            id: <$table as crate::Table>::TABLE_ID,
            name: <$table as crate::Table>::NAME,
            size: <$table as crate::Table>::SIZE,
            stage: <$table as crate::Table>::STAGE,
        },)*];

        /// One random entry of each table, from a seed.
        #[cfg(test)]
        pub(crate) fn any_samples(seed: u64) -> Vec<AnyEntry> {
            let mut source = crate::sample::Source::new(seed);
            vec![$(<($key, $action) as crate::sample::Sample>::sample(&mut source).into(),)*]
        }
    };
}
pub(crate) use {any_table, table_list};
