"""A read-only MySQL server for tables that an application provides. It knows nothing about tasks.

The subpackages are layers. From the bottom up they are `errors`, `values`, `parser`, `dictionary`, `binder`,
`lowering`, `engine`, `statements` and `wire`. They import nothing else of this project.

The application provides its tables (`ServerCatalog`), executes parsed queries (`QueryRunner`), translates its
views and computed columns (a subclass of `Lowering`), and manages its users (`UserDirectory`, `Accounts`).
"""
