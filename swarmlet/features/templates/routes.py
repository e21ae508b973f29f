"""Routes that search and install templates."""

from aiohttp import web

from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.features.templates import endpoints
from swarmlet.features.templates.catalogue_cache import CatalogueCache
from swarmlet.features.templates.core.catalogue import DEFAULT_SOURCES, TemplateRefused, find_template, search_templates
from swarmlet.features.templates.endpoints import InstallReply, InstallRequest, SearchReply, SearchRequest, TemplateView
from swarmlet.features.templates.installer import Installer
from swarmlet.model.access import Permission, Principal

routes = Routes()


@routes.handle(endpoints.SEARCH_TEMPLATES, by_voter=True)
async def search(call: Call[SearchRequest]) -> SearchReply:
    """Fetch catalogues, and list their templates. Those with one of the words in their name come first."""
    _check_source(call.principal, call.body.source)
    templates, warnings = await call.agent.get_or_create(CatalogueCache).list_templates(call.body.source)
    views = [TemplateView.from_sources(template) for template in search_templates(templates, call.body.words)]
    return SearchReply(templates=views, warnings=warnings)


@routes.handle(endpoints.INSTALL_TEMPLATE, by_voter=True)
async def install(call: Call[InstallRequest]) -> InstallReply:
    """Convert a template, store its passwords and values, and deploy it. A dry run says what it needs."""
    request = call.body
    template = request.template
    if isinstance(template, str):
        _check_source(call.principal, request.source)
        templates, _ = await call.agent.get_or_create(CatalogueCache).list_templates(request.source)
        template = find_template(templates, template)
    if request.commit not in ("", template.commit):
        raise TemplateRefused(f"the catalogue of {template.id} has changed: review the template again")

    await call.catch_up()
    installer = Installer(call, template)
    await installer.review()
    if not call.is_dry_run:
        await installer.install()
    return installer.reply


def _check_source(principal: Principal, source: str) -> None:
    """Let only an admin point a node's git at a server, as for following a repository. Nodes reach private networks."""
    if source and source not in DEFAULT_SOURCES and not principal.has_permission_in_any_scope(Permission.ADMINISTER):
        remedy = "use 'swarmlet template install --from URL', which fetches it on your machine"
        raise web.HTTPForbidden(text=f"{principal.name} lacks the permission 'administer' for that source: {remedy}")
