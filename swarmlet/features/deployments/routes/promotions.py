"""The route that promotes another stack's deployment."""

import asyncio

from swarmlet.api.authorization import check_permission
from swarmlet.api.call import Call
from swarmlet.api.routes import Routes
from swarmlet.api.schema.stacks import DeployReply, DeployRequest
from swarmlet.features.deployments import endpoints
from swarmlet.features.deployments.endpoints import PromotionRequest
from swarmlet.features.deployments.plan.deploy_thread import run_in_deploy_thread
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.plan.promotion import Promotion, choose_promoted, refuse
from swarmlet.features.deployments.plan.removed_files import READ_TIMEOUT_S
from swarmlet.features.deployments.routes.requests import submit_deployment
from swarmlet.features.images.services import ImageServices
from swarmlet.model.access import Permission
from swarmlet.model.bundles import Bundle, BundleRequest, Outline
from swarmlet.model.ids import StackName
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.holds import check_is_sanitized

routes = Routes()


@routes.handle(endpoints.PROMOTE_DEPLOYMENT)
async def promote_deployment(call: Call[PromotionRequest]) -> DeployReply:
    """Deploy the files and images of another stack's healthy deployment, with this stack's variables and secrets."""
    stack = StackName(call.path["stack"])
    source = StackName(call.body.source)
    # The caller can read whatever it deploys, and the other stack's files may spell out credentials.
    check_permission(call.principal, Permission.DEPLOY, source)
    await call.catch_up()
    state = call.state.copy()
    check_is_sanitized(state, source)
    promoted = choose_promoted(state, source, call.body.source_deployment)
    promotion = await run_in_deploy_thread(Promotion, state, call.agent.vault, promoted, stack)

    planner = await _load_planner(call, stack, promotion)
    parsed = planner.parsed_stack
    promotion.require_same_images(parsed)
    await run_in_deploy_thread(promotion.require_same_builds, parsed)
    await run_in_deploy_thread(promotion.require_fitting_variables, parsed)
    if not call.is_dry_run:
        await call.commit(lambda latest: promotion.build_copies(latest, parsed, call.now()))
    reply = await submit_deployment(call, planner, promotion)
    if reply.missing_bundles:
        path = BundleRequest.from_key(min(reply.missing_bundles)).path
        raise refuse(stack, f"The cluster lacks the files of {path}. Deploy {stack} from its project once")
    reply.notes = promotion.list_notes()
    return reply


async def _load_planner(call: Call[PromotionRequest], stack: StackName, promotion: Promotion) -> Planner:
    """Parse the promoted files with the stack's own environment. Raises `AdmissionError`."""
    options = DeployRequest(compose="", **call.body.model_dump(exclude={"source", "source_deployment"}))
    request = promotion.build_request(options)
    request.bundles |= await _load_bundles(call, promotion, request)
    values = promotion.choose_values(None)
    try:
        planner = await Planner.load(call.agent, stack, Inputs(request, values, call.principal))
        # Only the parsed files tell where each secret and config comes from now.
        declared_values = promotion.choose_values(planner.parsed_stack)
        if declared_values != values:
            planner = await Planner.load(call.agent, stack, Inputs(request, declared_values, call.principal))
    except AdmissionError as refused:
        cause = f"The promoted files cannot be read with the variables, env files and secrets of {stack}"
        remedy = f"Give it any that it lacks with 'swarmlet env set --stack {stack}', or by one deploy from its project"
        raise AdmissionError(*refuse(stack, f"{cause}. {remedy}").refusals, *refused.refusals) from refused
    return planner


async def _load_bundles(call: Call, promotion: Promotion, request: DeployRequest) -> dict[str, Bundle]:
    """Return the promoted mounted paths as a client would send them once it has uploaded them, by their keys."""
    bundles = {}
    for key, index in promotion.index_bundles().items():
        outline = None
        if BundleRequest.from_key(key).is_seed:
            async with asyncio.timeout(READ_TIMEOUT_S):
                listing = await call.agent.get(ImageServices).bundles.read_listing(index)
            outline = await asyncio.to_thread(Outline.from_listing, listing)
        # A dry run copies nothing, so the stack does not have the upload.
        fields = {"outline": outline, "index": None if call.is_dry_run else index}
        bundles[key] = request.bundles[key].model_copy(update=fields)
    return bundles
