"""The OpenAPI document: `handlers` reads what each route takes and answers, `document` writes it down."""
