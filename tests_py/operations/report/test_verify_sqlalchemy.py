"""`verify=` compares SQLAlchemy results by their data, and not by the ORM's bookkeeping."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, joinedload, mapped_column, relationship, selectinload

from distributed_consistent_cache import Cache


class Base(DeclarativeBase):
    pass


class Shop(Base):
    __tablename__ = "shop"
    id: Mapped[int] = mapped_column(primary_key=True)
    products: Mapped[set["Product"]] = relationship(back_populates="shop")


class Product(Base):
    __tablename__ = "product"
    id: Mapped[int] = mapped_column(primary_key=True)
    price: Mapped[int]
    shop_id: Mapped[int] = mapped_column(sa.ForeignKey("shop.id"))
    shop: Mapped[Shop] = relationship(back_populates="products")


QUERIES = {
    "object": lambda session: session.get(Product, 1),
    "objects": lambda session: session.scalars(sa.select(Product)).all(),
    "dict keys": lambda session: dict.fromkeys(session.scalars(sa.select(Product))),
    "collection": lambda session: session.get(Shop, 1, options=[selectinload(Shop.products).joinedload(Product.shop)]),
    "joined": lambda session: session.get(Product, 1, options=[joinedload(Product.shop)]),
    "rows": lambda session: session.execute(sa.select(Product.id, Product.price + 1)).all(),
    "rows of objects": lambda session: session.execute(sa.select(Product, Shop).join(Shop)).all(),
    "mappings": lambda session: session.execute(sa.select(Product.price, sa.func.abs(Product.id))).mappings().all(),
    "text": lambda session: session.execute(sa.text("SELECT * FROM product")).first(),
}


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr("distributed_consistent_cache._compute.verify._GRACE_SECONDS", 0)
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Shop(id=1, products={Product(id=number, price=3) for number in range(1, 6)}))
    yield engine
    engine.dispose()


@pytest.mark.parametrize("shape", QUERIES)
def test_only_a_changed_row_is_a_mismatch(engine, shape):
    cache = Cache(nodes=1)

    def load():
        with Session(engine) as session:
            return QUERIES[shape](session)

    for _ in range(4):
        cache.get_or_compute("key", load, ttl=60, verify=1)
    assert (cache.stats().verified, cache.stats().mismatches) == (3, 0)
    with engine.begin() as connection:
        connection.execute(sa.update(Product).where(Product.id == 1).values(price=4))
    cache.get_or_compute("key", load, ttl=60, verify=1)
    assert cache.stats().mismatches == 1


def test_relation_that_the_session_has_loaded_since_is_no_mismatch(engine):
    cache = Cache(nodes=1)
    with Session(engine) as session:
        product = cache.get_or_compute("key", lambda: session.get(Product, 1), ttl=60)
        assert product.shop.id == 1
        cache.get_or_compute("key", lambda: session.get(Product, 1), ttl=60, verify=1)
    assert (cache.stats().verified, cache.stats().mismatches) == (1, 0)
