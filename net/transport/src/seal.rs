//! Secrets that lie where others may read: encrypted, and known to be unchanged (ChaCha20-Poly1305).

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Bytes of a sealing key.
pub const KEY_BYTES: usize = 32;

fn cipher(key: &[u8; KEY_BYTES]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("a key of its length"))
}

/// Encrypts: 12 random bytes, then the text and its 16 bytes of proof.
#[must_use]
pub fn seal(key: &[u8; KEY_BYTES], text: &[u8]) -> Vec<u8> {
    let nonce: [u8; NONCE_LEN] = rand::random();
    let mut sealed = text.to_vec();
    cipher(key)
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
        .expect("a text far below the cipher's 256 GiB");
    [&nonce[..], &sealed].concat()
}

/// Undoes [`seal`]; `None` when it was sealed by another key, or changed.
#[must_use]
pub fn open(key: &[u8; KEY_BYTES], sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
    let mut text = rest.to_vec();
    let len = cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut text).ok()?.len();
    text.truncate(len);
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_opens_and_nothing_may_change() {
        let sealed = seal(&[7; KEY_BYTES], b"secret");
        assert_eq!(open(&[7; KEY_BYTES], &sealed).as_deref(), Some(&b"secret"[..]));
        assert_eq!(open(&[8; KEY_BYTES], &sealed), None);
        for n in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[n] ^= 1;
            assert_eq!(open(&[7; KEY_BYTES], &changed), None, "byte {n}");
            assert_eq!(open(&[7; KEY_BYTES], &sealed[..n]), None, "{n} bytes");
        }
        assert_ne!(sealed, seal(&[7; KEY_BYTES], b"secret"), "the same text is not recognised");
    }
}
