//! A string that needs no heap allocation while it is short, for event ids and keys.
//!
//! The log reader creates millions of them. Invariant: it derefs to exactly the string that it was made from.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use smallvec::SmallVec;

/// The longest string that is stored inline: a UUID as text has 36 bytes, and most keys are shorter.
const INLINE_MAX: usize = 36;

/// An immutable string that derefs to `&str`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InlineStr(SmallVec<u8, INLINE_MAX>);

impl InlineStr {
    /// The text. It is validated again, which [`InlineStr::as_bytes`] avoids.
    #[must_use]
    #[inline]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// The text's bytes.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<&str> for InlineStr {
    #[inline]
    fn from(text: &str) -> Self {
        Self(SmallVec::from(text.as_bytes()))
    }
}

impl From<String> for InlineStr {
    #[inline]
    fn from(text: String) -> Self {
        Self(SmallVec::from_vec(text.into_bytes()))
    }
}

impl From<Box<str>> for InlineStr {
    fn from(text: Box<str>) -> Self {
        String::from(text).into()
    }
}

impl Deref for InlineStr {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl AsRef<str> for InlineStr {
    fn as_ref(&self) -> &str {
        self
    }
}

impl Borrow<str> for InlineStr {
    fn borrow(&self) -> &str {
        self
    }
}

impl PartialEq<str> for InlineStr {
    fn eq(&self, other: &str) -> bool {
        **self == *other
    }
}

impl PartialEq<&str> for InlineStr {
    fn eq(&self, other: &&str) -> bool {
        **self == **other
    }
}

impl Hash for InlineStr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for InlineStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl fmt::Display for InlineStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn is_the_text_it_was_made_from(a in "\\PC{0,20}|.{30,60}", b in "[ab]{0,3}|[ab]{38,39}", c in "[ab]{0,3}|[ab]{38,39}") {
            prop_assert_eq!(&*InlineStr::from(a.as_str()), a.as_str());
            prop_assert_eq!(InlineStr::from(a.as_str()).as_bytes().to_vec(), a.as_bytes());
            prop_assert_eq!(&*InlineStr::from(a.clone()), a.as_str());
            prop_assert_eq!(&*InlineStr::from(a.clone().into_boxed_str()), a.as_str());
            let (left, right) = (InlineStr::from(b.as_str()), InlineStr::from(c.clone()));
            prop_assert_eq!(left == right, b == c);
            prop_assert_eq!(left.cmp(&right), b.cmp(&c));
            // A set of them can be queried with a `&str`.
            prop_assert_eq!(HashSet::from([left.clone()]).contains(c.as_str()), b == c);
            prop_assert_eq!(format!("{left} {left:?}"), format!("{b} {b:?}"));
        }
    }

    #[test]
    fn every_length_around_the_limit_and_bytes_that_are_zero() {
        for len in 0..2 * INLINE_MAX {
            let text = "\0".repeat(len);
            assert_eq!(InlineStr::from(text.as_str()), *text);
            assert_eq!(InlineStr::from(text.clone()).len(), len);
        }
    }
}
