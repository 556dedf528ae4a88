//! A serde deserializer for bincode's standard configuration. It delegates each scalar to bincode.
//!
//! bincode's own deserializer allocates a string before checking that the input is long enough. Its
//! only guard is a size limit given as a type parameter, so scaling that limit with the input size
//! would compile every message's decoder once per limit value. This deserializer first borrows
//! strings from the input, which needs no limit. A property test checks that the two deserializers
//! give the same results.

use bincode::error::{AllowedEnumVariants, DecodeError};
use bincode::{BorrowDecode, config};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

type Result<T> = std::result::Result<T, DecodeError>;

/// The remaining undecoded bytes.
pub struct Input<'de>(pub &'de [u8]);

impl<'de> Input<'de> {
    #[inline]
    fn take<T: BorrowDecode<'de, ()>>(&mut self) -> Result<T> {
        let (value, length) = bincode::borrow_decode_from_slice(self.0, config::standard())?;
        self.0 = &self.0[length..];
        Ok(value)
    }

    #[inline]
    fn is_some(&mut self) -> Result<bool> {
        match self.take::<u8>()? {
            0 => Ok(false),
            1 => Ok(true),
            found => Err(DecodeError::UnexpectedVariant {
                type_name: "Option",
                allowed: &AllowedEnumVariants::Range { min: 0, max: 1 },
                found: found.into(),
            }),
        }
    }
}

macro_rules! scalars {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.take()?)
        }
    )*};
}

/// Generates the `Deserializer` methods for fixed-length sequences, such as tuples and structs.
/// Their item count comes from the type and is not encoded.
macro_rules! items {
    ($($method:ident($($name:ident: $kind:ty),*) => $left:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $kind,)* visitor: V) -> Result<V::Value> {
            visitor.visit_seq(Items { input: self, remaining: $left })
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Input<'de> {
    type Error = DecodeError;

    scalars! {
        deserialize_bool => visit_bool,
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_i128 => visit_i128,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
        deserialize_u128 => visit_u128,
        deserialize_f32 => visit_f32,
        deserialize_f64 => visit_f64,
        deserialize_char => visit_char,
        deserialize_str => visit_borrowed_str,
        deserialize_string => visit_borrowed_str,
        deserialize_bytes => visit_borrowed_bytes,
        deserialize_byte_buf => visit_borrowed_bytes,
    }

    items! {
        deserialize_tuple(length: usize) => length,
        deserialize_tuple_struct(_name: &'static str, length: usize) => length,
        deserialize_struct(_name: &'static str, fields: &'static [&'static str]) => fields.len(),
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Items { remaining: self.take()?, input: self })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(Items { remaining: self.take()?, input: self })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.is_some()? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value> {
        Err(bincode::serde::DecodeError::AnyNotSupported.into())
    }

    serde::forward_to_deserialize_any! { identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> EnumAccess<'de> for &mut Input<'de> {
    type Error = DecodeError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        let index = self.take::<u32>()?.into_deserializer();
        seed.deserialize(index).map(|variant| (variant, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Input<'de> {
    type Error = DecodeError;

    items! {
        tuple_variant(length: usize) => length,
        struct_variant(fields: &'static [&'static str]) => fields.len(),
    }

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }
}

/// The elements of a sequence, or the entries of a map.
struct Items<'a, 'de> {
    input: &'a mut Input<'de>,
    remaining: usize,
}

impl Items<'_, '_> {
    /// Returns a size hint capped at the remaining input length, so that a false length cannot
    /// cause a large allocation.
    #[inline]
    fn capped_size_hint(&self) -> Option<usize> {
        Some(self.remaining.min(self.input.0.len()))
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = DecodeError;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        // Use `match` to keep the binary small: `Result::map` and `?` would each add a generic
        // instantiation for every field type.
        match seed.deserialize(&mut *self.input) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(error),
        }
    }

    fn size_hint(&self) -> Option<usize> {
        self.capped_size_hint()
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = DecodeError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.input)
    }

    fn size_hint(&self) -> Option<usize> {
        self.capped_size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::Index;
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Nothing;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Id(u64);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Pair(bool, char);

    /// Every shape in serde's data model.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Value {
        Unit,
        Unsigned(u8, u16, u32, u64, u128),
        Signed((i8, i16, i32, i64, i128)),
        Floats(f32, f64),
        Structs(Nothing, Id, Pair, ()),
        Named { text: String, bytes: std::ffi::CString, address: Option<IpAddr> },
        List(Vec<Value>),
        Map(BTreeMap<String, Value>),
    }

    fn value() -> impl Strategy<Value = Value> {
        let named = (any::<String>(), any::<std::ffi::CString>(), any::<Option<IpAddr>>());
        let leaf = prop_oneof![
            Just(Value::Unit),
            any::<(u8, u16, u32, u64, u128)>()
                .prop_map(|(a, b, c, d, e)| Value::Unsigned(a, b, c, d, e)),
            any::<(i8, i16, i32, i64, i128)>().prop_map(Value::Signed),
            any::<(f32, f64)>().prop_map(|(a, b)| Value::Floats(a, b)),
            any::<(u64, bool, char)>().prop_map(|(id, a, b)| Value::Structs(
                Nothing,
                Id(id),
                Pair(a, b),
                ()
            )),
            named.prop_map(|(text, bytes, address)| Value::Named { text, bytes, address }),
        ];
        leaf.prop_recursive(3, 24, 4, |inner| {
            prop_oneof![
                vec(inner.clone(), 0..4).prop_map(Value::List),
                btree_map(any::<String>(), inner, 0..4).prop_map(Value::Map),
            ]
        })
    }

    proptest! {
        #[test]
        fn deserializer_agrees_with_bincode_on_valid_and_corrupted_input(value in value(), damage in vec(any::<(Index, u8)>(), 0..3)) {
            let mut bytes = crate::codec::encode(&value);
            for (at, byte) in &damage {
                *at.get_mut(&mut bytes) = *byte;
            }
            let limited = config::standard().with_limit::<{ 1 << 20 }>();
            let theirs = bincode::serde::decode_from_slice::<Value, _>(&bytes, limited).ok();
            let mut input = Input(&bytes);
            let ours = Value::deserialize(&mut input).ok();
            let ours = ours.map(|value| (value, bytes.len() - input.0.len()));
            prop_assert!(ours.is_some() || !damage.is_empty());
            // Compare the debug output, because NaN does not equal itself.
            prop_assert_eq!(format!("{ours:?}"), format!("{theirs:?}"));
        }
    }
}
