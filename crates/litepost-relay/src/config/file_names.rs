//! The table names that are safe as file names in a `db_dir`.

/// Checks that a table's name is safe as a file name in a `db_dir`. The error says what is wrong with it.
pub fn table_name(name: &str) -> Result<(), &'static str> {
    const BYTES_MAX: usize = 200;

    match name {
        "" => Err("is empty"),
        _ if name.contains(['/', '\\']) => Err("contains a path separator"),
        _ if name.contains('\0') => Err("contains a NUL character"),
        _ if name.starts_with('.') => Err("starts with a dot"),
        _ if name.chars().any(char::is_control) => Err("contains a control character"),
        _ if name.contains('*') => Err("contains a *, but patterns are not supported"),
        _ if name.len() > BYTES_MAX => Err("is longer than 200 bytes"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_never_leaves_its_folder() {
        for name in ["orders", "Bestellungen 2026", "заказы", "a.b", "orders;drop"] {
            assert_eq!(table_name(name), Ok(()), "{name}");
        }
        for name in ["", "../x", "a/b", "a\\b", ".", "..", ".hidden", "a\0b", "a\nb", &"x".repeat(201)] {
            assert!(table_name(name).is_err(), "{name:?}");
        }
    }
}
