"""Encrypts selected arguments and results in the client, so that no peer ever has their plaintext.

An encrypted value is the text ``z4enc:1:KEY_ID:NONCE:CIPHERTEXT``. The cipher is AES-SIV (RFC 5297), and it
authenticates the namespace, the name of the value and the nonce. No plaintext can be mistaken for a
ciphertext: an encrypted argument is stored as the member ``NAME:encrypted``, which is not a parameter name,
and an encrypted result is stored without quotes, which is not JSON. For the same reason, a worker that
predates encryption postpones such a task instead of passing the ciphertext to the function.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from typing import Final

from z4sql.client.serialization import to_json

_PREFIX: Final = b"z4enc:1:"
_MEMBER_SUFFIX: Final = ":encrypted"
_MEMBER_MARKER: Final = f'{_MEMBER_SUFFIX}"'.encode()
_NONCE_BYTES: Final = 12
_KEY_BYTES: Final = (32, 48, 64)


class Keyring:
    """An application's encryption keys. The first key encrypts, and every key decrypts.

    Attributes:
        key_ids: The IDs of the keys, in order.
    """

    def __init__(self, keys: Mapping[str, bytes | str]) -> None:
        """Load `keys`, whose values are bytes or base64 text.

        Raises:
            ValueError: A key or its ID is invalid.
            TypeError: `keys` is not a mapping.
            ModuleNotFoundError: There are keys, but ``cryptography`` is not installed.
        """
        if not isinstance(keys, Mapping):
            raise TypeError('encryption_keys: must map IDs to keys, such as {"2026a": key}')
        self.key_ids = tuple(keys)
        if not keys:
            return
        try:
            from cryptography.hazmat.primitives.ciphers.aead import AESSIV
        except ModuleNotFoundError as error:
            error.add_note("encryption_keys requires the extra 'encryption' of z4sql-client.")
            raise
        self._ciphers = {key_id: AESSIV(_read_key(key_id, key)) for key_id, key in keys.items()}

    def check_can_encrypt(self) -> None:
        """Raise `ValueError` if there is no key."""
        if not self.key_ids:
            raise ValueError("cannot encrypt without a key; pass encryption_keys to App")

    def encrypt(
        self, data: bytes, namespace: str, name: str, request_id: str = "", key_id: str = ""
    ) -> bytes:
        """Return the encrypted form of `data`.

        Args:
            data: The plaintext, which may be empty.
            namespace: The namespace of the task.
            name: The name of the value within the task.
            request_id: The request ID that the caller has chosen. It determines the nonce, so that a repeated
                request is identical (default: a random nonce). AES-SIV tolerates a reused nonce.
            key_id: The key to use (default: the first).

        Raises:
            ValueError: There is no key.
        """
        self.check_can_encrypt()
        key_id = key_id or self.key_ids[0]
        seed = hashlib.sha256(request_id.encode()).digest() if request_id else os.urandom(_NONCE_BYTES)
        nonce = b64encode(seed[:_NONCE_BYTES])
        # Some versions of OpenSSL cannot encrypt an empty message, and JSON ignores the space.
        ciphertext = self._ciphers[key_id].encrypt(data + b" ", [namespace.encode(), name.encode(), nonce])
        return _PREFIX + b":".join((key_id.encode(), nonce, b64encode(ciphertext)))

    def decrypt(self, data: bytes, namespace: str, name: str) -> bytes:
        """Return the plaintext of a result of `encrypt`. Any JSON text is returned unchanged.

        Raises:
            ValueError: The key is missing or wrong, or the value was modified or belongs elsewhere.
        """
        if not data.startswith(_PREFIX):
            return data
        key_id, _, rest = data.removeprefix(_PREFIX).decode().partition(":")
        if key_id not in self.key_ids:
            raise ValueError(f"cannot decrypt {name!r}: add the key {key_id!r} to encryption_keys")
        from cryptography.exceptions import InvalidTag

        nonce, _, ciphertext = rest.encode().partition(b":")
        try:
            cipher = self._ciphers[key_id]
            return cipher.decrypt(b64decode(ciphertext), [namespace.encode(), name.encode(), nonce])[:-1]
        except (InvalidTag, ValueError):
            raise ValueError(
                f"cannot decrypt {name!r}: the key {key_id!r} differs from the one that encrypted it, or the "
                "value was modified or copied from another argument or namespace"
            ) from None

    def encrypt_arguments(
        self, payload: bytes, namespace: str, names: Collection[str], request_id: str, key_id: str = ""
    ) -> bytes:
        """Return `payload` with the arguments `names` encrypted. See `encrypt` for the other parameters."""
        members = {}
        for name, value in json.loads(payload).items():
            if name in names:
                encrypted = self.encrypt(to_json(value), namespace, name, request_id, key_id)
                members[name + _MEMBER_SUFFIX] = encrypted.decode()
            else:
                members[name] = value
        return to_json(members)

    def decrypt_arguments(self, payload: bytes, namespace: str) -> tuple[bytes, dict[str, object]]:
        """Decrypt all encrypted arguments, even if the function no longer asks for their encryption.

        Returns:
            The plain payload, and the JSON values of the decrypted arguments by name.

        Raises:
            ValueError: The payload is not JSON, or an argument cannot be decrypted.
        """
        if _MEMBER_MARKER not in payload or not isinstance(members := json.loads(payload), dict):
            return payload, {}
        decrypted = {}
        for member in [member for member in members if member.endswith(_MEMBER_SUFFIX)]:
            name = member.removesuffix(_MEMBER_SUFFIX)
            decrypted[name] = json.loads(self.decrypt(str(members.pop(member)).encode(), namespace, name))
        return to_json(members | decrypted), decrypted


def _read_key(key_id: str, key: bytes | str) -> bytes:
    if not (isinstance(key_id, str) and re.fullmatch(r"[\w.-]{1,32}", key_id, re.ASCII)):
        raise ValueError(
            "encryption_keys: each ID must consist of 1 to 32 letters, digits, dots, hyphens and underscores"
        )
    try:
        data = b64decode(key.strip(), b"-_", validate=True) if isinstance(key, str) else key
    except ValueError:
        data = b""
    if not isinstance(data, bytes) or len(data) not in _KEY_BYTES:
        raise ValueError(
            f"encryption_keys: the key {key_id!r} must have 32, 48 or 64 bytes, given as bytes or in base64; "
            "generate one with `openssl rand -base64 32`"
        )
    return data
