"""Generate sample documents that imitate TradingAgents-CN's collections, including their inconsistent types.

The samples deliberately have missing fields, numbers stored as strings, and integers among doubles, because moving data
between tiers must preserve such irregularities. Each document has its own random generator, and so does not depend on
the other documents. The samples include a few large research reports and many small posts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any

Document = dict[str, Any]

NAMES = ("贵州茅台", "宁德时代", "招商银行", "比亚迪", "中国平安", "腾讯控股", "Apple", "NVIDIA")
WORDS = (
    *("公司", "公告", "业绩", "增长", "市场", "分析师", "预计", "利润", "同比", "资金", "流入", "板块", "政策", "影响"),
    *("风险", "估值", "回购", "股东", "产能", "订单", "earnings", "guidance", "beat", "margin", "cash flow", "🚀"),
)
ACTIONS = ("买入", "持有", "卖出")
SECTIONS = ("market_report", "news_report", "fundamentals_report", "investment_plan", "final_trade_decision")
DEPTHS = ("快速", "标准", "深度")


@dataclass(frozen=True, slots=True)
class DocumentSampler:
    """Draws the random values for one sample document.

    `at` is the document's time, and `number` its position in its time range. `symbols` and `users` are the numbers of
    symbols and users to choose from.
    """

    rng: Random
    at: datetime
    number: int
    symbols: int
    users: int

    @property
    def symbol(self) -> str:
        """A random symbol."""
        return f"S{self.rng.randrange(self.symbols):05d}"

    @property
    def user(self) -> str:
        """A random user."""
        return user_name(self.rng.randrange(self.users))

    def text(self, length: int) -> str:
        """Return random text of about `length` characters."""
        words = self.rng.choices(WORDS, k=length // 3 + 1)
        return "，".join(words[:12]) + "。" + "".join(words[12:])

    def name(self) -> str:
        """Return a random company name."""
        return self.rng.choice(NAMES)

    def chance(self, share: float) -> bool:
        """Return True with probability `share`."""
        return self.rng.random() < share


def user_name(number: int) -> str:
    """Return the name of a seeded user."""
    return f"user-{number:05d}"


def _sentiment_of(score: float | Decimal) -> str:
    if score > 0:
        return "positive"
    return "negative" if score < 0 else "neutral"


def news(draw: DocumentSampler) -> Document:
    """Generate a sample news article of 1 to 4 KB. General market news has no stock symbol."""
    scores: list[float | Decimal] = [round(draw.rng.uniform(-1, 1), 3), 0, 1, Decimal("0.25")]
    score = draw.rng.choice(scores)
    # A small unit whose scores all had another type than the declared one would fail its checkpoint.
    is_first = draw.number == 0
    if is_first:
        score = float(score)
    article: Document = {
        "symbol": None if draw.chance(0.1) else draw.symbol,
        "title": f"{draw.name()}：{draw.text(40)}",
        "content": draw.text(draw.rng.randrange(350, 1200)),
        "summary": draw.text(100),
        "url": f"https://news.example/{draw.at:%Y/%m/%d}/{draw.rng.randrange(10**9)}.html",
        "source": draw.rng.choice(("财联社", "新浪财经", "Reuters")),
        "publish_time": draw.at,
        "category": draw.rng.choice(("company_announcement", "policy_news", "general")),
        "sentiment": _sentiment_of(score),
        # An early crawler stored the score as a string.
        "sentiment_score": str(score) if draw.number % 13 == 5 else score,
        "keywords": draw.rng.sample(WORDS, 3),
        "data_source": draw.rng.choice(("akshare", "tushare", "market_news")),
        "created_at": draw.at + timedelta(minutes=draw.rng.randrange(120)),
        "version": 1,
    }
    if draw.number % 50 == 7:
        # A document whose date is a string belongs to no unit. It never moves, and is reported.
        article["publish_time"] = draw.at.strftime("%Y-%m-%d %H:%M:%S")
    if draw.chance(0.2) and not is_first:
        del article["sentiment_score"], article["sentiment"]
    return article


def social_post(draw: DocumentSampler) -> Document:
    """Generate a sample social media post, with its author and engagement figures as subdocuments."""
    likes: Any = draw.rng.choice([draw.rng.randrange(5000), float(draw.rng.randrange(100)), 2**33])
    return {
        "message_id": f"m-{draw.at:%Y%m%d%H}-{draw.number}-{draw.rng.randrange(10**6)}",
        "platform": draw.rng.choice(("weibo", "xueqiu", "twitter")),
        "message_type": "post",
        "symbol": draw.symbol,
        "content": draw.text(draw.rng.randrange(20, 280)),
        "author": {
            "user_id": draw.user,
            "username": f"股民{draw.rng.randrange(10**5)}",
            "verified": draw.chance(0.2),
            "follower_count": draw.rng.randrange(10**6),
            "influence_score": round(draw.rng.random(), 2),
        },
        "engagement": {
            # 11,000 as the site displays it.
            "likes": "1.1万" if draw.number % 17 == 3 else likes,
            "shares": draw.rng.randrange(500),
            "comments": draw.rng.randrange(500),
            "engagement_rate": round(draw.rng.random() / 10, 4),
        },
        "publish_time": draw.at,
        "sentiment": draw.rng.choice(("positive", "negative", "neutral")),
        "sentiment_score": round(draw.rng.uniform(-1, 1), 2),
        "hashtags": draw.rng.sample(WORDS, 2),
        "language": "zh-CN",
    }


def social_sentiment(draw: DocumentSampler) -> Document:
    """Generate a sample document with a stock's sentiment on one social media site over 15 minutes."""
    return {
        "symbol": draw.symbol,
        "platform": draw.rng.choice(("weibo", "xueqiu")),
        "ts": draw.at,
        "score": draw.rng.choice([round(draw.rng.uniform(-1, 1), 4), -1, 0]),
        "post_count": draw.rng.randrange(400),
        "distribution": {"positive": draw.rng.random(), "negative": draw.rng.random()},
    }


def analysis_session(draw: DocumentSampler) -> Document:
    """Generate a sample stock analysis session. A session that is still running has no completion time."""
    is_done = draw.chance(0.8)
    progress: Any = 100 if is_done else round(draw.rng.uniform(0, 99), 1)
    session: Document = {
        "session_id": f"session-{draw.at:%Y%m%d}-{draw.number:04d}",
        "user_id": draw.user,
        "symbol": draw.symbol,
        "status": "completed" if is_done else "processing",
        "progress": progress,
        "parameters": {"research_depth": draw.rng.choice(DEPTHS), "analysts": ["market", "news", "fundamentals"]},
        "created_at": draw.at,
    }
    return session | ({"completed_at": draw.at + timedelta(minutes=7)} if is_done else {})


def analysis_result(draw: DocumentSampler) -> Document:
    """Generate a sample stock analysis result, whose target price deliberately varies in type between documents."""
    price = round(draw.rng.uniform(5, 500), 2)
    targets: tuple[Any, ...] = (price, int(price), Decimal(f"{price:.2f}"), None, f"{price}元")
    return {
        "analysis_id": f"{draw.symbol}_{draw.at:%Y%m%d_%H%M%S}",
        "user_id": draw.user,
        "symbol": draw.symbol,
        "stock_name": draw.name(),
        "market_type": draw.rng.choice(("A股", "港股", "美股")),
        "created_at": draw.at,
        "decision": {
            "action": draw.rng.choice(ACTIONS),
            "confidence": draw.rng.choice([round(draw.rng.random(), 2), 1, 0]),
            "risk_score": round(draw.rng.random(), 2),
            "target_price": targets[draw.number % len(targets)],
            "reasoning": draw.text(300),
        },
        "summary": draw.text(400),
        "tokens_used": draw.rng.randrange(200_000),
        "performance_metrics": {"seconds": round(draw.rng.uniform(20, 400), 1), "calls": draw.rng.randrange(90)},
    }


def research_report(draw: DocumentSampler) -> Document:
    """Generate a sample research report of 20 to 80 KB, made of sections of Markdown."""
    size = draw.rng.randrange(6_000, 24_000) // len(SECTIONS)
    return {
        "report_id": f"report-{draw.at:%Y%m%d}-{draw.number:04d}",
        "user_id": draw.user,
        "symbol": draw.symbol,
        "title": f"{draw.name()}（{draw.symbol}）深度研究",
        "created_at": draw.at,
        "analysts": ["market", "fundamentals", "news"],
        # A number in the latest version, and a word in earlier ones.
        "research_depth": "3" if draw.chance(0.3) else draw.rng.choice(DEPTHS),
        "reports": {name: f"# {name}\n\n{draw.text(size)}" for name in SECTIONS},
        "tokens_used": draw.rng.randrange(200_000),
    }


def trading_signal(draw: DocumentSampler) -> Document:
    """Generate a sample trading signal, whose price deliberately varies in type between documents."""
    prices: tuple[Any, ...] = (Decimal("12.3400"), 12.34, 12, "12.34", {"low": 12.0, "high": 12.5})
    return {
        "symbol": draw.symbol,
        "action": draw.rng.choice(ACTIONS),
        "strength": draw.rng.choice([round(draw.rng.random(), 3), 1]),
        "price": prices[draw.number % len(prices)],
        "strategy": draw.rng.choice(("macd_cross", "mean_reversion", "新闻驱动")),
        "created_at": draw.at,
    }


SHAPES: dict[str, tuple[Callable[[DocumentSampler], Document], float]] = {
    "news": (news, 0.5),
    "social_posts": (social_post, 1.0),
    "social_sentiment": (social_sentiment, 0.5),
    "analysis_sessions": (analysis_session, 0.2),
    "analysis_results": (analysis_result, 0.2),
    "research_reports": (research_report, 0.05),
    "trading_signals": (trading_signal, 0.5),
}
"""Maps each collection to its generator of sample documents, and to the documents per time range and symbol."""
