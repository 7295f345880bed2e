"""The column cache and the state index, which follow the changes of the SQL replica."""
