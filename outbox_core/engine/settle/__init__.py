"""Keep leases, store outcomes under the fence, and recover lost claims."""
