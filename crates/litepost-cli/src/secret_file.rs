//! Reads a key or a token from a file.

use std::io;
use std::path::Path;

/// The file's text, without a byte order mark.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    match encoding_rs::UTF_8.decode(&std::fs::read(path)?) {
        (text, _, false) => Ok(text.into_owned()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not valid UTF-8 or UTF-16")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_from_windows_is_read_and_a_damaged_one_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let saved = "\u{feff}s3cret\r\n";

        for bytes in [saved.into(), saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read(&path).unwrap(), "s3cret\r\n");
        }

        std::fs::write(&path, b"caf\xe9").unwrap();
        assert_eq!(read(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
