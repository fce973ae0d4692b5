"""Build the details of a move from attributes of any of its records."""

from tiering.stores.ledger.move_details import DetailsRecord, MoveDetails

RECORD_BY_ATTRIBUTE = {name: record for record in DetailsRecord.__subclasses__() for name in record.model_fields}


def move_details(**attributes):
    details = MoveDetails()
    for name, value in attributes.items():
        details |= RECORD_BY_ATTRIBUTE[name](**{name: value})
    return details
