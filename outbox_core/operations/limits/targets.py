"""Describe what an operator's request applies to: a whole limit, one of its tenants, or one of its keys."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import NamedTuple

from outbox_core.common.ids import Id, as_id, require_id, split_key
from outbox_core.engine.limits.charges import Key
from outbox_core.engine.limits.quotas import Quota, control_keys, limit_of
from outbox_core.errors import InvalidInputError

_DIGEST = re.compile(r"[0-9a-f]{24}")


class Part(NamedTuple):
    """A tenant and a key's digest, of which "" selects all. `key` is the plain key, if it is known."""

    tenant_id: str = ""
    digest: str = ""
    key: str | None = None

    @classmethod
    def given(cls, tenant: Id | None, key: object, key_digest: object) -> Part:
        """Convert an operator's arguments. Raises InvalidInputError."""
        tenant_id = "" if tenant is None else require_id(as_id(tenant), "tenant")
        if key is not None and key_digest is not None:
            raise InvalidInputError("give a key or its digest, but not both")
        if key is not None:
            text, digest = Key.of(key)
            return cls(tenant_id, digest, text)
        if key_digest is None:
            return cls(tenant_id)
        if not (isinstance(key_digest, str) and _DIGEST.fullmatch(key_digest)):
            raise InvalidInputError("key_digest: must be 24 hexadecimal digits, as `outbox limits show` prints them")
        return cls(tenant_id, key_digest)

    @classmethod
    def of_limiter(cls, limiter_key: str) -> Part:
        """Return the tenant and the digest in a limiter's key."""
        names = split_key(limiter_key)
        position = names.index(limit_of(limiter_key))
        return cls("".join(names[:position]), "".join(names[position + 1 :]))

    def mismatch(self, quota: Quota) -> str:
        """Return why a limit has no such part, or "" if it has."""
        if self.tenant_id and not quota.per_tenant:
            return f"tenant: the limit {quota.name} is not per tenant"
        if self.digest and not quota.per_key:
            return f"key: the limit {quota.name} is not per key"
        if self.digest and quota.per_tenant and not self.tenant_id:
            return f"tenant: the limit {quota.name} is per tenant and key, so give the tenant with the key"
        return ""

    def dividing(self, quota: Quota) -> Quota:
        """Return a copy of a limit that has this part, as the limit may have had before its code changed."""
        return replace(quota, per_tenant=bool(self.tenant_id), per_key=bool(self.digest))


class Target(NamedTuple):
    """A limit, or a part of it."""

    quota: Quota
    part: Part = Part()

    @property
    def limiter_key(self) -> str:
        """The key of its limiter, and of its override."""
        return self.quota.limiter_key(self.part.tenant_id, self.part.digest)

    @property
    def control_keys(self) -> list[str]:
        """The keys whose overrides and holds apply to it, from the whole limit's to its own."""
        return control_keys(self.limiter_key)

    @property
    def is_whole(self) -> bool:
        """Whether it is the limit with all its tenants and keys."""
        return self.limiter_key == self.quota.key

    @property
    def is_divided(self) -> bool:
        """Whether its calls are spread over the limiters of several tenants or keys."""
        has_tenants = self.quota.per_tenant and not self.part.tenant_id
        has_keys = self.quota.per_key and not self.part.digest
        return has_tenants or has_keys

    def is_above(self, limiter_key: str) -> bool:
        """Return whether a limiter belongs to one of its tenants or keys."""
        return self.limiter_key in control_keys(limiter_key)[:-1]
