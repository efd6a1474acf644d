"""What the erasures of tasks, events and tenants share."""
