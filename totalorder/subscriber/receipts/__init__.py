"""A subscriber's record of what its application got, and what became of it (docs/adr/0071).

`journal` follows the application, `log` follows the stamps and sends the receipts, and `spans` joins the two.
"""
