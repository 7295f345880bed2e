"""The column cache, which follows the changes of the SQL replica."""
